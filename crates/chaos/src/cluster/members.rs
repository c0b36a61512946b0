//! Membership changes.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use kv_proto::etcdserverpb::{Member, MemberAddRequest};

use super::change::{change_members, remove_member, retry};
use super::{Body, Build, Cluster, Home, STOP_WITHIN};

impl Cluster {
    /// Adds a member to a cluster of our own, and starts its node. The member may still be a
    /// learner afterwards. Returns its name.
    pub(crate) async fn add_node(&mut self, build: Build) -> anyhow::Result<String> {
        let Home::Own(site) = &mut self.home else {
            bail!("only temporary nodes can be added to the user's cluster");
        };
        let mut node = site.further_node(&self.nodes, build)?;
        self.announce(&node.own()?.peer_url.clone()).await?;
        if let Home::Own(site) = &self.home {
            site.start_beside(&mut node, &self.nodes)?;
        }
        let name = node.name.clone();
        self.nodes.push(node);
        self.publish();
        Ok(name)
    }

    /// Adds a member with this peer URL, with retries.
    async fn announce(&self, peer_url: &str) -> anyhow::Result<()> {
        let client = self.client()?;
        change_members(|| async {
            if self
                .members()
                .await?
                .iter()
                .any(|member| member.peer_ur_ls.iter().any(|url| url == peer_url))
            {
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

    /// Removes a member from a cluster of our own, with its node and its data.
    pub(crate) async fn remove_node(&mut self, name: &str) -> anyhow::Result<()> {
        ensure!(
            self.is_own(),
            "only temporary nodes can be removed from the user's cluster"
        );
        remove_member(&self.client()?, name, &[]).await?;
        self.discard(name).await
    }

    /// Waits until the node of a removed member has stopped, and deletes what is left of it.
    pub(super) async fn discard(&mut self, name: &str) -> anyhow::Result<()> {
        let index = self.nodes.iter().position(|node| node.name == name);
        let mut node = self
            .nodes
            .remove(index.with_context(|| format!("there is no node {name}"))?);
        self.publish();
        let still_runs = || format!("{name} did not stop after it was removed from the cluster");
        match &mut node.body {
            Body::Process(own) => {
                if own.process.running.is_some() {
                    own.process
                        .wait(STOP_WITHIN)
                        .await
                        .with_context(still_runs)?;
                }
                std::fs::remove_dir_all(&own.data_dir)
                    .with_context(|| format!("cannot remove {}", own.data_dir.display()))
            }
            Body::Container(container) => {
                // Wait until the node has marked its data as removed. Otherwise the next container
                // would try to continue with that data.
                let stopped = container.wait(STOP_WITHIN).await;
                container.remove()?;
                stopped.with_context(still_runs)
            }
            Body::Demo(_) => Ok(()),
        }
    }

    /// Transfers the leadership to a node.
    pub(crate) async fn hand_over_to(&self, name: &str) -> anyhow::Result<()> {
        change_members(|| async {
            let leader = self.leader().await?;
            if leader == name {
                return Ok(());
            }
            let find = |name: &str| self.nodes.iter().find(|node| node.name == name);
            let (from, to) = find(&leader).zip(find(name)).context("no such node")?;
            let status = to.status().await.context("it does not respond")?;
            let id = status
                .header
                .context("a response without a header")?
                .member_id;
            from.client.move_leader(&from.client_url, id).await?;
            bail!("{leader} is still the leader")
        })
        .await
        .with_context(|| format!("cannot transfer the leadership to {name}"))
    }

    /// Waits until every node serves requests and, in a cluster of our own, is a voter. So each
    /// fault hits a healthy cluster.
    pub(crate) async fn is_whole(&mut self) -> anyhow::Result<()> {
        self.serves().await?;
        if !self.is_own() {
            return Ok(());
        }
        change_members(|| async {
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
        Ok(self.client()?.member_list(true).await?.members)
    }
}
