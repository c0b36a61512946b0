//! Membership changes.

use std::time::Instant;

use anyhow::{Context, bail, ensure};
use kv_proto::etcdserverpb::{Member, MemberAddRequest};

use super::{Body, Build, CHANGE_WITHIN, Cluster, Home, PAUSE, STOP_WITHIN};

impl Cluster {
    /// Adds a member and starts its node; `build` only matters for a cluster of our own. The member may still be a
    /// learner afterwards. Returns its name.
    pub(crate) async fn add_node(&mut self, build: Build) -> anyhow::Result<String> {
        let node = match &mut self.home {
            Home::Own(site) => {
                let mut node = site.further_node(&self.nodes, build)?;
                self.announce(&node.own()?.peer_url.clone()).await?;
                if let Home::Own(site) = &self.home {
                    site.start_beside(&mut node, &self.nodes)?;
                }
                node
            }
            Home::Compose(project) => project.add(&self.nodes)?,
            Home::Demo => bail!("nodes cannot be added to a demo"),
        };
        let name = node.name.clone();
        self.nodes.push(node);
        self.publish();
        Ok(name)
    }

    /// Adds a member with this peer URL, with retries.
    async fn announce(&self, peer_url: &str) -> anyhow::Result<()> {
        let client = self.client()?;
        self.change_members(|| async {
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

    /// Removes a member, waits until its node has stopped, and deletes the data.
    pub(crate) async fn remove_node(&mut self, name: &str) -> anyhow::Result<()> {
        let client = self.client()?;
        self.change_members(|| async {
            match self.members().await?.iter().find(|member| member.name == name) {
                None => Ok(()),
                Some(member) => Ok(client.member_remove(member.id).await.map(drop)?),
            }
        })
        .await
        .with_context(|| format!("cannot remove the member {name}"))?;
        let index = self.nodes.iter().position(|node| node.name == name);
        let mut node = self
            .nodes
            .remove(index.with_context(|| format!("there is no node {name}"))?);
        self.publish();
        match &mut node.body {
            Body::Process(own) => {
                if own.process.running.is_some() {
                    let ended = own.process.wait(STOP_WITHIN).await;
                    ended.with_context(|| {
                        format!("{name} did not stop after it was removed from the cluster")
                    })?;
                }
                std::fs::remove_dir_all(&own.data_dir)
                    .with_context(|| format!("cannot remove {}", own.data_dir.display()))
            }
            // Compose would restart it again and again.
            Body::Container(container) => container.remove(),
            Body::Demo(_) => Ok(()),
        }
    }

    /// Transfers the leadership to a node.
    pub(crate) async fn hand_over_to(&self, name: &str) -> anyhow::Result<()> {
        self.change_members(|| async {
            let leader = self.leader().await?;
            if leader == name {
                return Ok(());
            }
            let find = |name: &str| self.nodes.iter().find(|node| node.name == name);
            let (from, to) = find(&leader).zip(find(name)).context("no such node")?;
            let status = to.status().await.context("it does not respond")?;
            let id = status.header.context("a response without a header")?.member_id;
            from.client.move_leader(&from.client_url, id).await?;
            bail!("{leader} is still the leader")
        })
        .await
        .with_context(|| format!("cannot transfer the leadership to {name}"))
    }

    /// Retries a membership change until it succeeds, because it can be rejected while another one is in progress.
    async fn change_members<F>(&self, attempt: impl Fn() -> F) -> anyhow::Result<()>
    where
        F: Future<Output = anyhow::Result<()>>,
    {
        let started = Instant::now();
        loop {
            match attempt().await {
                Ok(()) => return Ok(()),
                Err(refusal) if started.elapsed() > CHANGE_WITHIN => return Err(refusal),
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// Waits until every node serves requests and, in a cluster of our own, is a voter. So each fault hits a
    /// healthy cluster.
    pub(crate) async fn is_whole(&mut self) -> anyhow::Result<()> {
        self.serves().await?;
        if !self.is_own() {
            return Ok(());
        }
        self.change_members(|| async {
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

    /// The members according to a linearizable read.
    pub(crate) async fn members(&self) -> anyhow::Result<Vec<Member>> {
        Ok(self.client()?.member_list(true).await?.members)
    }
}
