//! `member`, `move-leader`, `defrag` and `alarm`: membership and maintenance.

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, Subcommand};
use kv_process::{errln, numbers, plain::Plain, settings, shell};
use kv_proto::etcdserverpb::alarm_request::AlarmAction;
use kv_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, AlarmType, Member, MemberAddRequest, MemberListResponse,
    MemberUpdateRequest, MoveLeaderResponse, ResponseHeader,
};

use super::{
    commands::{Outcome, Session},
    endpoints::EndpointArgs,
    exit::{Exit, Failure},
    fields,
    forms::Forms,
    global::WriteOut,
    json,
    key_args::Consistency,
    member_ref::MemberRef,
    output::{member_lines, member_table, print, table},
    text,
};
use kv_client::Error;

pub(super) const DEFRAG_HELP: &str = "\
Defragments members one after another: those at --endpoints, or all with --cluster or if an endpoint is a load \
balancer. Each can take up to --command-timeout. Quorate's members continue to serve requests meanwhile; etcd's do \
not.";

/// How many times an endpoint is asked for its member ID, to detect a load balancer. A balancer
/// distributes requests in turn, but requests of other clients come in between.
const IDENTITY_CHECKS: usize = 8;

/// The characters that end a name in `ETCD_INITIAL_CLUSTER`.
const NOT_IN_LISTS: [char; 2] = [',', '='];

/// Commands about members.
#[derive(Clone, Debug, Subcommand)]
pub enum MemberCommand {
    /// List the members
    List,
    /// Add a member; start it afterwards
    Add {
        /// Name of the member
        name: String,
        /// URLs at which the other members reach it
        #[arg(long, required = true, value_delimiter = ',', value_name = "URL,...")]
        peer_urls: Vec<String>,
        /// Add it as a learner, which does not vote until it is promoted
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member
    Remove {
        /// ID of the member (hexadecimal)
        #[arg(value_parser = parse_member)]
        id: u64,
    },
    /// Change the URLs at which the other members reach a member
    Update {
        /// ID of the member (hexadecimal)
        #[arg(value_parser = parse_member)]
        id: u64,
        /// The new URLs
        #[arg(long, required = true, value_delimiter = ',', value_name = "URL,...")]
        peer_urls: Vec<String>,
    },
    /// Make a learner a voting member
    Promote {
        /// ID of the member (hexadecimal)
        #[arg(value_parser = parse_member)]
        id: u64,
    },
}

/// [`MemberCommand`], which is released and cannot grow, with names in place of IDs and the flag of
/// `member list`.
#[derive(Clone, Debug)]
pub(crate) struct MemberAction {
    pub(crate) command: MemberCommand,
    /// Takes the place of the ID in `command`, which is then 0.
    pub(crate) name: Option<String>,
    pub(crate) consistency: Consistency,
}

#[derive(Args)]
struct ListArgs {
    /// l reads the latest list; s may be stale, but needs no quorum
    #[arg(long, default_value = "l")]
    consistency: Consistency,
}

impl Subcommand for MemberAction {
    fn augment_subcommands(command: Command) -> Command {
        MemberCommand::augment_subcommands(command).mut_subcommands(with_added_args)
    }

    fn augment_subcommands_for_update(command: Command) -> Command {
        MemberCommand::augment_subcommands_for_update(command).mut_subcommands(with_added_args)
    }

    fn has_subcommand(name: &str) -> bool {
        MemberCommand::has_subcommand(name)
    }
}

fn with_added_args(command: Command) -> Command {
    match command.get_name() {
        "list" => ListArgs::augment_args(command),
        "remove" | "update" | "promote" => command.mut_arg("id", accept_name),
        _ => command,
    }
}

fn accept_name(id: Arg) -> Arg {
    let number = |member| match member {
        MemberRef::Number(id) => id,
        MemberRef::Text(_) => 0,
    };
    id.value_parser(move |text: &str| MemberRef::parse(text).map(number))
        .value_name("MEMBER")
        .help("Name or hexadecimal ID of the member")
}

fn name_of(matches: &ArgMatches) -> Option<String> {
    let (_, arguments) = matches.subcommand()?;
    let text = arguments.try_get_raw("id").ok()??.next()?.to_str()?;
    match MemberRef::parse(text).ok()? {
        MemberRef::Text(name) => Some(name),
        MemberRef::Number(_) => None,
    }
}

impl FromArgMatches for MemberAction {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let list = matches
            .subcommand_matches("list")
            .map(ListArgs::from_arg_matches);
        Ok(MemberAction {
            command: MemberCommand::from_arg_matches(matches)?,
            name: name_of(matches),
            consistency: list
                .transpose()?
                .map_or(Consistency::Linearizable, |list| list.consistency),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = MemberAction::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Commands about alarms.
#[derive(Clone, Copy, Debug, Subcommand)]
pub enum AlarmCommand {
    /// List the alarms
    List,
    /// Disarm all alarms
    Disarm,
}

/// Reads a member ID in any form of [`numbers::id`].
pub(super) fn parse_member(text: &str) -> Result<u64, String> {
    numbers::id(text)
        .ok_or_else(|| "expected a member ID in hexadecimal, such as 8e9e05c52164694d".to_owned())
}

impl Session {
    pub(super) async fn member(&self, action: &MemberAction) -> Outcome {
        let mut resolved = action.clone();
        let target = match &mut resolved.command {
            MemberCommand::List | MemberCommand::Add { .. } => {
                return self.member_call(action).await;
            }
            MemberCommand::Remove { id }
            | MemberCommand::Update { id, .. }
            | MemberCommand::Promote { id } => id,
        };

        let member = action
            .name
            .clone()
            .map_or(MemberRef::Number(*target), MemberRef::Text);
        let id = self.member_id(&member).await?;
        *target = id;

        let outcome = self.member_call(&resolved).await;
        self.with_member_hint(id, outcome).await
    }

    /// If there is no such member, but its digits as a decimal number are the ID of one, says so.
    /// It is never used in its place.
    async fn with_member_hint<T>(
        &self,
        id: u64,
        mut outcome: Result<T, Failure>,
    ) -> Result<T, Failure> {
        if let Err(failure) = &mut outcome
            && failure.exit == Exit::Other
            && let Some(meant) = numbers::id_if_decimal(id)
            && let Ok(MemberListResponse { members, .. }) = self.client.member_list(false).await
            && members.iter().all(|member| member.id != id)
            && members.iter().any(|member| member.id == meant)
        {
            failure.hint = format!(
                "IDs are hexadecimal here: the member that is {meant} in JSON is {meant:x}"
            );
        }
        outcome
    }

    async fn member_call(&self, action: &MemberAction) -> Outcome {
        match &action.command {
            MemberCommand::List => {
                let is_linearizable = action.consistency == Consistency::Linearizable;
                let answer = self
                    .diagnosis_client()?
                    .member_list(is_linearizable)
                    .await
                    .map_err(|error| {
                        let mut failure = Failure::from(error);
                        if is_linearizable && failure.is_of_quorum() {
                            failure.hint += "; --consistency s needs no quorum";
                        }
                        failure
                    })?;
                self.members(&answer)
            }
            MemberCommand::Add {
                name,
                peer_urls,
                learner,
            } => self.member_add(name, peer_urls, *learner).await,
            MemberCommand::Remove { id } => {
                let answer = self.client.member_remove(*id).await?;
                self.show(
                    changed(answer.header.as_ref(), &answer.members, *id, "removed from")
                        .protobuf(&answer),
                )
            }
            MemberCommand::Update { id, peer_urls } => {
                let request = MemberUpdateRequest {
                    id: *id,
                    peer_ur_ls: peer_urls.clone(),
                };
                let answer = self.client.member_update(request).await?;
                self.show(
                    changed(answer.header.as_ref(), &answer.members, *id, "updated in")
                        .protobuf(&answer),
                )
            }
            MemberCommand::Promote { id } => {
                let answer = self.client.member_promote(*id).await?;
                self.show(
                    changed(answer.header.as_ref(), &answer.members, *id, "promoted in")
                        .protobuf(&answer),
                )
            }
        }
    }

    fn members(&self, answer: &MemberListResponse) -> Outcome {
        let header = answer.header.as_ref();
        let members = &answer.members;
        self.show_or(
            WriteOut::Table,
            Forms::new(|| json::members(header, members), || member_lines(members))
                .table(|| member_table(members))
                .fields(|| fields::members(header, members))
                .protobuf(answer),
        )
    }

    async fn member_add(&self, name: &str, peer_urls: &[String], is_learner: bool) -> Outcome {
        // JSON and protobuf output do not contain the new member's settings, so any name is safe
        // there.
        if name.contains(NOT_IN_LISTS)
            && !matches!(self.write_out, Some(WriteOut::Json | WriteOut::Protobuf))
        {
            return Err(Failure::usage(
                format!("the name {name:?} cannot be written in ETCD_INITIAL_CLUSTER"),
                "nothing was changed; choose a name without ',' and '='",
            ));
        }
        if settings::clean(name) != name {
            errln!(
                "warning: a node removes the spaces and quotes around its name, so this one will be called {:?}",
                settings::clean(name)
            );
        }
        let request = MemberAddRequest {
            peer_ur_ls: peer_urls.to_vec(),
            is_learner,
        };
        let answer = self.client.member_add(request).await?;
        let added = answer.member.clone().unwrap_or_default();
        let cluster = answer.header.as_ref().map_or(0, |header| header.cluster_id);
        let json = || {
            json::lean([
                ("header", json::header(answer.header.as_ref())),
                ("member", json::member(&added)),
                ("members", answer.members.iter().map(json::member).collect()),
            ])
        };
        let lines = || {
            let start = start_flags(name, &added, &answer.members);
            format!(
                "Member {:16x} added to cluster {cluster:16x}\n\n{start}",
                added.id
            )
        };
        self.show(Forms::new(json, lines).protobuf(&answer))
    }

    pub(super) async fn move_leader(&self, id: u64) -> Outcome {
        let (old, answer) = self.with_member_hint(id, self.transfer(id).await).await?;
        let json = || json::bare(answer.header.as_ref());
        let lines = || {
            format!(
                "Leadership transferred from {} to {}\n",
                text::hex(old),
                text::hex(id)
            )
        };
        self.show(Forms::new(json, lines).protobuf(&answer))
    }

    /// Transfers leadership. Also returns the old leader.
    async fn transfer(&self, id: u64) -> Result<(u64, MoveLeaderResponse), Failure> {
        let mut failure = None;
        let mut known = None;
        for endpoint in &self.endpoints {
            let status = match self.client.status(endpoint).await {
                Ok(status) => status,
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            };
            let leader = status.leader;
            let header = status.header;
            let member = header.as_ref().map_or(0, |header| header.member_id);
            known = Some((leader, MoveLeaderResponse { header }));
            if member != leader {
                continue;
            }
            match self.client.move_leader(endpoint, id).await {
                Ok(answer) => return Ok((leader, answer)),
                // Behind a balancer, this request may have reached another member.
                Err(error @ Error::NoQuorum { .. }) => failure = Some(error),
                Err(error) => return Err(error.into()),
            }
            break;
        }
        // Each member of Quorate can pass the request on to the leader. etcd does not know this
        // call.
        if let Some(known) = known
            && let Ok(cluster) = self.client.cluster().await
        {
            if cluster.leader.is_none() {
                let message =
                    "no quorum: there is no leader to transfer leadership from".to_owned();
                return Err(Error::NoQuorum { message }.into());
            }
            self.client.make_leader(id).await?;
            return Ok(known);
        }
        Err(match failure {
            Some(
                error @ (Error::NoQuorum { .. } | Error::Timeout { .. } | Error::Rejected { .. }),
            ) => error.into(),
            _ => Failure::new(
                Exit::Other,
                "none of the endpoints is the leader",
                "list all members in --endpoints; the status command shows which one is the leader",
            ),
        })
    }

    pub(super) async fn defrag(&self, args: EndpointArgs) -> Outcome {
        let mut failed = None;
        for endpoint in self.to_defragment(args).await? {
            match self.client.defragment(&endpoint).await {
                Ok(_) => print(format!(
                    "Finished defragmenting etcd member[{}]\n",
                    Plain(endpoint)
                ))?,
                Err(error) => {
                    errln!(
                        "Failed to defragment etcd member[{}] ({})",
                        Plain(endpoint),
                        Plain(&error)
                    );
                    failed = Some(error);
                }
            }
        }
        match failed {
            None => Ok(Exit::Ok),
            Some(Error::Timeout { message }) => Err(Failure::new(
                Exit::Timeout,
                message,
                "the member may still be defragmenting; allow more time with --command-timeout",
            )),
            Some(error) => Err(error.into()),
        }
    }

    /// The endpoints of the members to defragment.
    async fn to_defragment(&self, args: EndpointArgs) -> Result<Vec<String>, Failure> {
        let endpoints = self.endpoints(args).await?;
        if args.cluster {
            return Ok(endpoints);
        }
        for endpoint in &endpoints {
            if self.is_balancer(endpoint).await {
                errln!("{endpoint} is a load balancer: defragmenting every member of its cluster");
                return self.endpoints(EndpointArgs { cluster: true }).await;
            }
        }
        Ok(endpoints)
    }

    /// Whether more than one member responds at an endpoint.
    async fn is_balancer(&self, endpoint: &str) -> bool {
        let mut first = None;
        for _ in 0..IDENTITY_CHECKS {
            // Members that do not respond now will be reported when they are defragmented.
            let Ok(status) = self.client.status(endpoint).await else {
                return false;
            };
            let member = status.header.map_or(0, |header| header.member_id);
            if *first.get_or_insert(member) != member {
                return true;
            }
        }
        false
    }

    pub(super) async fn alarm(&self, command: AlarmCommand) -> Outcome {
        let ask = |action: AlarmAction, member_id, alarm| AlarmRequest {
            action: action.into(),
            member_id,
            alarm,
        };
        let found = self.client.alarm(ask(AlarmAction::Get, 0, 0)).await?;
        let answer = match command {
            AlarmCommand::List => found,
            AlarmCommand::Disarm => {
                let mut answer = AlarmResponse {
                    header: found.header,
                    alarms: vec![],
                };
                for alarm in found.alarms {
                    let request = ask(AlarmAction::Deactivate, alarm.member_id, alarm.alarm);
                    answer
                        .alarms
                        .extend(self.client.alarm(request).await?.alarms);
                }
                answer
            }
        };
        let names = || {
            let name = |alarm: &kv_proto::etcdserverpb::AlarmMember| {
                let name =
                    AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |kind| kind.as_str_name());
                (alarm.member_id, name.to_owned())
            };
            answer.alarms.iter().map(name)
        };
        let json = || {
            let form = |alarm: &kv_proto::etcdserverpb::AlarmMember| {
                json::lean([
                    ("memberID", alarm.member_id.into()),
                    ("alarm", i64::from(alarm.alarm).into()),
                ])
            };
            json::lean([
                ("header", json::header(answer.header.as_ref())),
                ("alarms", answer.alarms.iter().map(form).collect()),
            ])
        };
        let rows = || {
            let mut table = table(["MEMBER", "ALARM"]);
            names().for_each(|(member, name)| {
                table.add_row([text::hex(member), name]);
            });
            format!("{table}\n")
        };
        let lines = || {
            names()
                .map(|(member, name)| format!("memberID:{member} alarm:{name} \n"))
                .collect()
        };
        self.show(
            Forms::new(json, lines)
                .table(rows)
                .fields(|| fields::alarms(&answer))
                .protobuf(&answer),
        )
    }
}

/// The output formats of a response to a membership change.
fn changed<'a>(
    header: Option<&'a ResponseHeader>,
    members: &'a [Member],
    id: u64,
    what: &'a str,
) -> Forms<'a> {
    let cluster = header.map_or(0, |header| header.cluster_id);
    Forms::new(
        move || json::members(header, members),
        move || format!("Member {id:16x} {what} cluster {cluster:16x}\n"),
    )
}

/// The settings with which to start the new member, as environment variables.
fn start_flags(name: &str, added: &Member, members: &[Member]) -> String {
    let mut cluster = Vec::new();
    for member in members {
        let name = match &member.name {
            _ if member.id == added.id => name.to_owned(),
            // The other members are recognized by their URLs.
            name if name.contains(NOT_IN_LISTS) => text::hex(member.id),
            name => name.clone(),
        };
        cluster.extend(member.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
    }
    [
        variable("ETCD_NAME", name),
        variable("ETCD_INITIAL_CLUSTER", &cluster.join(",")),
        variable(
            "ETCD_INITIAL_ADVERTISE_PEER_URLS",
            &added.peer_ur_ls.join(","),
        ),
        variable("ETCD_INITIAL_CLUSTER_STATE", "existing"),
    ]
    .concat()
}

/// A line that sets a variable: in double quotes as in etcdctl, unless a shell would change the
/// value there.
fn variable(name: &str, value: &str) -> String {
    if value.contains(|c| shell::is_hidden(c) || "\"$`\\!".contains(c)) {
        format!("{name}={}\n", shell::word(value))
    } else {
        format!("{name}=\"{value}\"\n")
    }
}
