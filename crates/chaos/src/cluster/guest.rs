//! Membership changes in a cluster that belongs to the user: that of Docker Compose or a demo.
//!
//! A run removes only the nodes that it has added, called guests. A new container is not
//! necessarily a guest: it resumes an earlier member if it finds that member's data unlocked. So
//! the IDs of earlier members are never removed, whatever their names.

use anyhow::{Context, bail, ensure};

use super::change::{change_members, remove_member};
use super::{Body, Cluster, Guest, Home, State, guest_list};
use crate::finding::Obstacle;

impl Cluster {
    /// Checks that each member is one of the nodes. With a member that is down, a fault could cost
    /// the quorum.
    pub(crate) async fn check_members_run(&self) -> anyhow::Result<()> {
        let client = self.client()?;
        let mut ids = Vec::new();
        for node in &self.nodes {
            let status = client.status(&node.client_url).await;
            let status = status.with_context(|| format!("{} does not respond", node.name))?;
            ids.extend(status.header.map(|header| header.member_id));
        }
        for member in self.members().await? {
            ensure!(
                ids.contains(&member.id),
                "the member {:?} is not among the running nodes: start it, or remove it with `quorate member remove {:x}`",
                member.name,
                member.id
            );
        }
        Ok(())
    }

    /// Starts a guest, and waits until it serves requests. Returns its name.
    pub(crate) async fn add_guest(&mut self, is_voter: bool) -> anyhow::Result<String> {
        let members = self.members().await?;
        let earlier: Vec<u64> = members.iter().map(|member| member.id).collect();
        let peers: Vec<String> = members
            .into_iter()
            .flat_map(|member| member.peer_ur_ls)
            .collect();
        let node = match &self.home {
            Home::Compose(project) => project.add(),
            Home::Demo(demo) => demo.add(&peers, self.guests.len() as u16),
            Home::Own(_) => bail!("a cluster of our own has no guests"),
        };
        let node = node.context(Obstacle("cannot start another node".to_owned()))?;
        let name = node.name.clone();
        self.guests.push(Guest {
            name: name.clone(),
            earlier: earlier.clone(),
        });
        self.nodes.push(node);
        if let Err(error) = self.serves().await {
            if self.node(&name)?.state == State::Down {
                return Err(error);
            }
            // The user's cluster may have any amount of data, and a learner gets it only as fast as
            // the load allows.
            return Err(error.context(Obstacle(format!(
                "{name} has not caught up; try a lower --rate"
            ))));
        }
        let mut members = self.members().await?.into_iter();
        let new = members.find(|member| member.name == name && !earlier.contains(&member.id));
        let new =
            new.with_context(|| Obstacle(format!("{name} has not joined as a new member")))?;
        if is_voter {
            self.promote(new.id).await?;
        }
        // Publish the guest's endpoint only now, because clients would slow it down while it
        // catches up.
        self.publish();
        Ok(name)
    }

    /// Makes a member a voter. Autopilot leaves it a learner if the number of voters would become
    /// even. The leader is right to refuse that while the member is behind, which it can remain on
    /// an overloaded machine.
    async fn promote(&self, id: u64) -> anyhow::Result<()> {
        let client = self.client()?;
        change_members(|| async {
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
        .context(Obstacle(
            "cannot make the new member a voter; try a lower --rate".to_owned(),
        ))
    }

    /// Removes the guests and the web app that the run has added, if there are any.
    pub(crate) async fn remove_guest(&mut self) -> anyhow::Result<()> {
        // A guest that cannot be removed must not keep the other one in the user's cluster.
        let mut outcome = Ok(());
        for guest in self.guests.clone().into_iter().rev() {
            outcome = outcome.and(self.remove_one_guest(guest).await);
        }
        if let Some(servers) = &mut self.servers {
            outcome = outcome.and(servers.remove_added().await);
        }
        outcome
    }

    async fn remove_one_guest(&mut self, Guest { name, earlier }: Guest) -> anyhow::Result<()> {
        if let Body::Container(container) = &self.node(&name)?.body {
            // After a restart, the guest would join as yet another member.
            container.disable_restarts()?;
        }
        remove_member(&self.client()?, &name, &earlier).await?;
        self.guests.retain(|guest| guest.name != name);
        self.discard(&name).await?;
        if let Home::Demo(demo) = &self.home {
            guest_list::forget(&demo.dir, &name)?;
        }
        Ok(())
    }
}
