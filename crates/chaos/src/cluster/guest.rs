//! Membership changes in a cluster that belongs to the user: that of Docker Compose or a demo.
//!
//! A run removes only the nodes that it has added, called guests. A new container does not always
//! join as a new member: if it finds the unlocked data directory of an existing member, it takes
//! over that member's identity. Members that existed before a guest started are therefore never
//! removed, even if they have the guest's name.

use anyhow::{Context, bail, ensure};

use super::member_change::{remove_member, retry_member_change};
use super::{Cluster, Deployment, GuestNode, NodeRuntime, RunState, guest_list};
use crate::harness_check::HarnessError;

impl Cluster {
    /// Checks that each member is one of the running nodes. If a member were already down, a fault
    /// could break the quorum.
    pub(crate) async fn check_all_members_running(&self) -> anyhow::Result<()> {
        let client = self.client()?;
        let mut running_ids = Vec::new();
        for node in &self.nodes {
            let status = client.status(&node.client_url).await;
            let status = status.with_context(|| format!("{} does not respond", node.name))?;
            running_ids.extend(status.header.map(|header| header.member_id));
        }

        for member in self.members().await? {
            ensure!(
                running_ids.contains(&member.id),
                "the member {:?} is not among the running nodes: start it, or remove it with `quorate member remove {:x}`",
                member.name,
                member.id
            );
        }
        Ok(())
    }

    /// Starts a guest, and waits until it serves requests. Returns its name. With `is_voter`, it is
    /// also promoted; otherwise the leader's automatic promotion (autopilot) decides.
    pub(crate) async fn add_guest(&mut self, is_voter: bool) -> anyhow::Result<String> {
        let members = self.members().await?;
        let prior_member_ids: Vec<u64> = members.iter().map(|member| member.id).collect();
        let peers: Vec<String> = members
            .into_iter()
            .flat_map(|member| member.peer_ur_ls)
            .collect();

        let node = match &self.deployment {
            Deployment::Compose(project) => project.add_node(),
            Deployment::Demo(demo) => demo.start_guest(&peers, self.guests.len() as u16),
            Deployment::Temporary(_) => bail!("a cluster of our own has no guests"),
        };
        let node = node.context(HarnessError("cannot start another node".to_owned()))?;
        let name = node.name.clone();
        self.guests.push(GuestNode {
            name: name.clone(),
            prior_member_ids: prior_member_ids.clone(),
        });
        self.nodes.push(node);

        if let Err(error) = self.wait_until_serving().await {
            // A guest that has exited is a failure of the cluster. A slow one is reported as a
            // `HarnessError`, which only makes the run inconclusive.
            if self.node_mut(&name)?.state == RunState::Down {
                return Err(error);
            }
            // The user's cluster may have any amount of data, and a learner gets it only as fast as
            // the load allows.
            return Err(error.context(HarnessError(format!(
                "{name} has not caught up; try a lower --rate"
            ))));
        }

        let mut members = self.members().await?.into_iter();
        let new_member =
            members.find(|member| member.name == name && !prior_member_ids.contains(&member.id));
        let new_member = new_member
            .with_context(|| HarnessError(format!("{name} has not joined as a new member")))?;
        if is_voter {
            self.promote(new_member.id).await?;
        }

        // Publish the guest's endpoint only now, because clients would slow it down while it
        // catches up.
        self.publish_endpoints();
        Ok(name)
    }

    /// Makes a member a voter, because autopilot leaves it a learner if the number of voters would
    /// become even. The leader must refuse while the member is behind, which can take long on an
    /// overloaded machine, so a failure only makes the run inconclusive.
    async fn promote(&self, id: u64) -> anyhow::Result<()> {
        let client = self.client()?;
        retry_member_change(|| async {
            if self
                .members()
                .await?
                .iter()
                .any(|member| member.id == id && member.is_learner)
            {
                client.member_promote(id).await?;
            }
            Ok(())
        })
        .await
        .context(HarnessError(
            "cannot make the new member a voter; try a lower --rate".to_owned(),
        ))
    }

    /// Removes the guests and the web app that the run has added, if there are any.
    pub(crate) async fn remove_added_servers(&mut self) -> anyhow::Result<()> {
        // Continue after an error, so that as little as possible remains in the user's cluster.
        let mut outcome = Ok(());
        for guest in self.guests.clone().into_iter().rev() {
            outcome = outcome.and(self.remove_guest(guest).await);
        }

        if let Some(servers) = &mut self.frontend_servers {
            outcome = outcome.and(servers.remove_added_web_app().await);
        }
        outcome
    }

    async fn remove_guest(&mut self, guest: GuestNode) -> anyhow::Result<()> {
        let GuestNode {
            name,
            prior_member_ids,
        } = guest;
        if let NodeRuntime::Container(container) = &self.node_mut(&name)?.runtime {
            // After a restart, the guest would join as yet another member.
            container.disable_restarts()?;
        }

        remove_member(&self.client()?, &name, &prior_member_ids).await?;
        self.guests.retain(|guest| guest.name != name);
        self.clean_up_removed_node(&name).await?;

        // A demo keeps a list of its guests, to remove at its next start those that a run has left.
        if let Deployment::Demo(demo) = &self.deployment {
            guest_list::unregister(&demo.dir, &name)?;
        }
        Ok(())
    }
}
