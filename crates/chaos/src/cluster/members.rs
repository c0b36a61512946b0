//! Membership changes.
//!
//! A temporary cluster is one that this process has started, unlike the user's demo or Docker
//! Compose cluster.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use kv_proto::etcdserverpb::{Member, MemberAddRequest};

use super::member_change::{remove_member, retry, retry_member_change};
use super::{Build, Cluster, Deployment, NodeRuntime, STOP_TIMEOUT};

impl Cluster {
    /// Adds a member to a temporary cluster, and starts its node with the binary that `build`
    /// selects. The member may still be a learner afterwards. Returns its name.
    pub(crate) async fn add_node(&mut self, build: Build) -> anyhow::Result<String> {
        let Deployment::Temporary(launcher) = &mut self.deployment else {
            bail!("only temporary nodes can be added to the user's cluster");
        };

        let mut node = launcher.create_additional_node(&self.nodes, build)?;
        self.add_member(&node.as_local_mut()?.peer_url.clone())
            .await?;
        if let Deployment::Temporary(launcher) = &self.deployment {
            launcher.start_joining_node(&mut node, &self.nodes)?;
        }

        let name = node.name.clone();
        self.nodes.push(node);
        self.publish_endpoints();
        Ok(name)
    }

    /// Adds a member with this peer URL, with retries.
    async fn add_member(&self, peer_url: &str) -> anyhow::Result<()> {
        let client = self.client()?;
        retry_member_change(|| async {
            // An earlier attempt may have succeeded although it returned an error.
            let is_already_member = self
                .members()
                .await?
                .iter()
                .any(|member| member.peer_ur_ls.iter().any(|url| url == peer_url));
            if is_already_member {
                return Ok(());
            }

            let request = MemberAddRequest {
                peer_ur_ls: vec![peer_url.to_owned()],
                is_learner: false,
            };
            Ok(client.member_add(request).await.map(drop)?)
        })
        .await
        .with_context(|| format!("cannot add the member at {peer_url}"))
    }

    /// Removes a member from a temporary cluster, with its node and its data.
    pub(crate) async fn remove_node(&mut self, name: &str) -> anyhow::Result<()> {
        ensure!(
            self.is_temporary(),
            "only temporary nodes can be removed from the user's cluster"
        );
        let protected_ids = &[];
        remove_member(&self.client()?, name, protected_ids).await?;
        self.clean_up_removed_node(name).await
    }

    /// Waits until the node of a removed member has stopped, and deletes its data or container.
    pub(super) async fn clean_up_removed_node(&mut self, name: &str) -> anyhow::Result<()> {
        let index = self.nodes.iter().position(|node| node.name == name);
        let mut node = self
            .nodes
            .remove(index.with_context(|| format!("there is no node {name}"))?);
        self.publish_endpoints();

        let still_running_message =
            || format!("{name} did not stop after it was removed from the cluster");
        match &mut node.runtime {
            NodeRuntime::Process(local) => {
                if local.process.running.is_some() {
                    local
                        .process
                        .wait(STOP_TIMEOUT)
                        .await
                        .with_context(still_running_message)?;
                }
                std::fs::remove_dir_all(&local.data_dir)
                    .with_context(|| format!("cannot remove {}", local.data_dir.display()))
            }
            NodeRuntime::Container(container) => {
                // Wait until the node has marked its data as removed. Otherwise the next container
                // would try to continue with that data.
                let stopped = container.wait_for_exit(STOP_TIMEOUT).await;
                container.remove()?;
                stopped.with_context(still_running_message)
            }
            NodeRuntime::Demo(_) => Ok(()),
        }
    }

    /// Transfers the leadership to a node.
    pub(crate) async fn transfer_leadership(&self, name: &str) -> anyhow::Result<()> {
        retry(|| async {
            let leader = self.leader().await?;
            if leader == name {
                return Ok(());
            }

            let find_node = |name: &str| self.nodes.iter().find(|node| node.name == name);
            let leader_node = find_node(&leader).context("no such node")?;
            let target_node = find_node(name).context("no such node")?;
            let status = target_node.status().await.context("it does not respond")?;
            let target_id = status
                .header
                .context("a response without a header")?
                .member_id;

            leader_node
                .client
                .move_leader(&leader_node.client_url, target_id)
                .await?;
            // Fail this attempt, so that the next one checks that the leader has changed.
            bail!("{leader} is still the leader")
        })
        .await
        .with_context(|| format!("cannot transfer the leadership to {name}"))
    }

    /// Waits until every node serves requests and, in a temporary cluster, is a voter, so that the
    /// next fault hits a healthy cluster.
    pub(crate) async fn wait_until_healthy(&mut self) -> anyhow::Result<()> {
        self.wait_until_serving().await?;
        // The user's cluster may have learners that are meant to stay learners.
        if !self.is_temporary() {
            return Ok(());
        }

        retry(|| async {
            let members = self.members().await?;
            let learners = members.iter().filter(|member| member.is_learner).count();
            ensure!(
                learners == 0 && members.len() == self.nodes.len(),
                "there are {} nodes, but {} members, {learners} of them learners",
                self.nodes.len(),
                members.len()
            );
            Ok(())
        })
        .await
        .context("not every node became a voter")
    }

    /// The names of the voters, with retries, because a membership change can cause an election.
    pub(crate) async fn voters(&self) -> anyhow::Result<BTreeSet<String>> {
        let members = retry(|| self.members()).await?.into_iter();
        Ok(members
            .filter(|member| !member.is_learner)
            .map(|member| member.name)
            .collect())
    }

    /// The members according to a linearizable read.
    pub(crate) async fn members(&self) -> anyhow::Result<Vec<Member>> {
        let linearizable = true;
        Ok(self.client()?.member_list(linearizable).await?.members)
    }
}
