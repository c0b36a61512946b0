//! `member`, `move-leader`, `defrag` and `alarm`: membership and maintenance.

use clap::Subcommand;
use kv_process::{
    errln,
    numbers::{self, parse_id},
    plain::EscapeControls,
    settings::trim_and_unquote,
    shell::{self, shell_quote},
};
use kv_proto::etcdserverpb::alarm_request::AlarmAction;
use kv_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, Member, MemberAddRequest,
    MemberListResponse, MemberUpdateRequest, MoveLeaderResponse, ResponseHeader,
};

use super::{
    commands::{CommandResult, Session},
    endpoints::EndpointArgs,
    exit::{Exit, Failure},
    fields,
    formats::OutputFormats,
    global::WriteOut,
    json::{self, Json},
    key_args::Consistency,
    member_ref::MemberRef,
    output::{member_lines, member_table, new_table, print},
    text,
};
use kv_client::Error;

pub(super) const DEFRAG_HELP: &str = "\
Defragments members one after another: those at --endpoints, or all with --cluster or if an endpoint is a load \
balancer. Each can take up to --command-timeout. Quorate's members continue to serve requests meanwhile; etcd's do \
not.

Exit code 1 if only some members were defragmented, and 7 if one has not finished in time.";

/// How many times an endpoint is asked for its member ID, to detect a load balancer. A balancer
/// distributes requests in turn, but requests of other clients come in between.
const BALANCER_DETECTION_REQUESTS: usize = 8;

/// The characters that end a name in `ETCD_INITIAL_CLUSTER`.
const NAME_DELIMITERS: [char; 2] = [',', '='];

/// Commands about members.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the members
    List {
        /// l reads the latest list; s may be stale, but needs no quorum
        #[arg(long, default_value = "l")]
        consistency: Consistency,
    },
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
        /// Name or hexadecimal ID of the member
        #[arg(value_parser = MemberRef::parse)]
        member: MemberRef,
    },
    /// Change the URLs at which the other members reach a member
    Update {
        /// Name or hexadecimal ID of the member
        #[arg(value_parser = MemberRef::parse)]
        member: MemberRef,
        /// The new URLs
        #[arg(long, required = true, value_delimiter = ',', value_name = "URL,...")]
        peer_urls: Vec<String>,
    },
    /// Make a learner a voting member
    Promote {
        /// Name or hexadecimal ID of the member
        #[arg(value_parser = MemberRef::parse)]
        member: MemberRef,
    },
}

/// Commands about alarms.
#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum AlarmCommand {
    /// List the alarms
    List,
    /// Disarm all alarms
    Disarm,
}

/// Reads a member ID in any form of [`numbers::parse_id`].
pub(super) fn parse_member(text: &str) -> Result<u64, String> {
    parse_id(text)
        .ok_or_else(|| "expected a member ID in hexadecimal, such as 8e9e05c52164694d".to_owned())
}

impl Session {
    pub(super) async fn run_member_command(&self, command: &MemberCommand) -> CommandResult {
        let (id, outcome) = match command {
            MemberCommand::List { consistency } => return self.member_list(*consistency).await,
            MemberCommand::Add {
                name,
                peer_urls,
                learner,
            } => return self.member_add(name, peer_urls, *learner).await,
            MemberCommand::Remove { member } => {
                let id = self.resolve_member_id(member).await?;
                (id, self.member_remove(id).await)
            }
            MemberCommand::Update { member, peer_urls } => {
                let id = self.resolve_member_id(member).await?;
                (id, self.member_update(id, peer_urls).await)
            }
            MemberCommand::Promote { member } => {
                let id = self.resolve_member_id(member).await?;
                (id, self.member_promote(id).await)
            }
        };
        self.add_decimal_member_id_hint(id, outcome).await
    }

    /// Adds a hint to a failure if no member has this hexadecimal ID, but one has the same digits
    /// as a decimal ID. The command is never applied to that member instead.
    async fn add_decimal_member_id_hint<T>(
        &self,
        id: u64,
        mut outcome: Result<T, Failure>,
    ) -> Result<T, Failure> {
        let is_linearizable = false;
        if let Err(failure) = &mut outcome
            && failure.exit == Exit::Other
            && let Some(decimal_id) = numbers::id_if_decimal(id)
            && let Ok(MemberListResponse { members, .. }) =
                self.client.member_list(is_linearizable).await
            && members.iter().all(|member| member.id != id)
            && members.iter().any(|member| member.id == decimal_id)
        {
            failure.hint = format!(
                "IDs are hexadecimal here: the member that is {decimal_id} in JSON is {decimal_id:x}"
            );
        }
        outcome
    }

    async fn member_list(&self, consistency: Consistency) -> CommandResult {
        let is_linearizable = consistency == Consistency::Linearizable;
        // Unlike `self.client`, this client can log in without a leader.
        let response = self
            .connect_for_diagnosis()?
            .member_list(is_linearizable)
            .await
            .map_err(|error| {
                let mut failure = Failure::from(error);
                if is_linearizable && failure.is_quorum_error() {
                    failure.hint += "; --consistency s needs no quorum";
                }
                failure
            })?;
        self.show_member_list(&response)
    }

    async fn member_remove(&self, id: u64) -> CommandResult {
        let response = self.client.member_remove(id).await?;
        let header = response.header.as_ref();
        let formats = membership_change_formats(header, &response.members, id, "removed from");
        self.show(formats.protobuf(&response))
    }

    async fn member_update(&self, id: u64, peer_urls: &[String]) -> CommandResult {
        let request = MemberUpdateRequest {
            id,
            peer_ur_ls: peer_urls.to_vec(),
        };
        let response = self.client.member_update(request).await?;
        let header = response.header.as_ref();
        let formats = membership_change_formats(header, &response.members, id, "updated in");
        self.show(formats.protobuf(&response))
    }

    async fn member_promote(&self, id: u64) -> CommandResult {
        let response = self.client.member_promote(id).await?;
        let header = response.header.as_ref();
        let formats = membership_change_formats(header, &response.members, id, "promoted in");
        self.show(formats.protobuf(&response))
    }

    fn show_member_list(&self, response: &MemberListResponse) -> CommandResult {
        let header = response.header.as_ref();
        let members = &response.members;
        self.show_with_default_format(
            WriteOut::Table,
            OutputFormats::new(|| json::members(header, members), || member_lines(members))
                .table(|| member_table(members))
                .fields(|| fields::members(header, members))
                .protobuf(response),
        )
    }

    async fn member_add(
        &self,
        name: &str,
        peer_urls: &[String],
        is_learner: bool,
    ) -> CommandResult {
        // JSON and protobuf output do not contain the new member's settings, so any name is safe
        // there.
        if name.contains(NAME_DELIMITERS)
            && !matches!(self.write_out, Some(WriteOut::Json | WriteOut::Protobuf))
        {
            return Err(Failure::usage(
                format!("the name {name:?} cannot be written in ETCD_INITIAL_CLUSTER"),
                "nothing was changed; choose a name without ',' and '='",
            ));
        }

        let trimmed_name = trim_and_unquote(name);
        if trimmed_name != name {
            errln!(
                "warning: a node removes the spaces and quotes around its name, so this one will be called {trimmed_name:?}"
            );
        }

        let request = MemberAddRequest {
            peer_ur_ls: peer_urls.to_vec(),
            is_learner,
        };
        let response = self.client.member_add(request).await?;
        let added = response.member.clone().unwrap_or_default();
        let cluster_id = response
            .header
            .as_ref()
            .map_or(0, |header| header.cluster_id);

        let formats = OutputFormats::new(
            || {
                json::sparse_object([
                    ("header", json::header(response.header.as_ref())),
                    ("member", json::member(&added)),
                    (
                        "members",
                        response.members.iter().map(json::member).collect(),
                    ),
                ])
            },
            || {
                let variables = startup_variables(name, &added, &response.members);
                format!(
                    "Member {:16x} added to cluster {cluster_id:16x}\n\n{variables}",
                    added.id
                )
            },
        );
        self.show(formats.protobuf(&response))
    }

    pub(super) async fn move_leader(&self, id: u64) -> CommandResult {
        let (old_leader, response) = self
            .add_decimal_member_id_hint(id, self.transfer_leadership(id).await)
            .await?;

        let formats = OutputFormats::new(
            || json::header_only(response.header.as_ref()),
            || {
                format!(
                    "Leadership transferred from {} to {}\n",
                    text::format_id(old_leader),
                    text::format_id(id)
                )
            },
        );
        self.show(formats.protobuf(&response))
    }

    /// Transfers leadership through the endpoint of the leader or, failing that, through any member
    /// of Quorate. Also returns the old leader.
    async fn transfer_leadership(&self, id: u64) -> Result<(u64, MoveLeaderResponse), Failure> {
        let mut last_error = None;
        // The result for the fallback below, whose call has no response. It is built from the last
        // status that was received.
        let mut fallback_result = None;
        for endpoint in &self.endpoints {
            let status = match self.client.status(endpoint).await {
                Ok(status) => status,
                Err(error) => {
                    last_error = Some(error);
                    continue;
                }
            };

            let leader = status.leader;
            let header = status.header;
            let responder_id = header.as_ref().map_or(0, |header| header.member_id);
            fallback_result = Some((leader, MoveLeaderResponse { header }));
            if responder_id != leader {
                continue;
            }

            match self.client.move_leader(endpoint, id).await {
                Ok(response) => return Ok((leader, response)),
                // Behind a balancer, this request may have reached another member.
                Err(error @ Error::NoQuorum { .. }) => last_error = Some(error),
                Err(error) => return Err(error.into()),
            }
            break;
        }

        // Fall back to Quorate's `make_leader`, which any member forwards to the leader. etcd lacks
        // that call. It also rejects the request for the cluster's status, and so skips this block.
        if let Some(fallback_result) = fallback_result
            && let Ok(cluster) = self.client.cluster().await
        {
            if cluster.leader.is_none() {
                let message =
                    "no quorum: there is no leader to transfer leadership from".to_owned();
                return Err(Error::NoQuorum { message }.into());
            }
            self.client.make_leader(id).await?;
            return Ok(fallback_result);
        }

        Err(match last_error {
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

    pub(super) async fn defrag(&self, args: EndpointArgs, erase_log: bool) -> CommandResult {
        let suffix = if erase_log { " and erased its log" } else { "" };
        let cluster = args.cluster || self.has_balancer_endpoint().await;
        // A balancer can go unrecognized, so this does not depend on the number of endpoints.
        if erase_log && !cluster {
            errln!(
                "Only one member per endpoint erases its log. Other members keep the deleted values, unless you add --cluster."
            );
        }

        let endpoints = self.select_endpoints(EndpointArgs { cluster }).await?;
        let endpoint_count = endpoints.len();
        let mut finished_count = 0;
        let mut failures = Vec::new();
        for endpoint in endpoints {
            let result = if erase_log {
                kv_client::internals::defragment_and_erase_log(&self.client, &endpoint).await
            } else {
                self.client.defragment(&endpoint).await.map(drop)
            };

            match result {
                Ok(()) => {
                    finished_count += 1;
                    print(format!(
                        "Finished defragmenting etcd member[{}]{suffix}\n",
                        EscapeControls(endpoint)
                    ))?;
                }
                Err(error) => {
                    errln!(
                        "Failed to defragment etcd member[{}] ({})",
                        EscapeControls(endpoint),
                        EscapeControls(&error)
                    );
                    failures.push(defrag_failure(error));
                }
            }
        }

        // An unknown outcome must not be hidden by a member that certainly did nothing.
        let failure = failures
            .into_iter()
            .max_by_key(|failure| failure.exit == Exit::OutcomeUnknown);
        match failure {
            None => Ok(Exit::Ok),
            Some(failure) => Err(failure.after_steps(finished_count, endpoint_count, "members")),
        }
    }

    /// Whether one of the endpoints is a load balancer. If so, this tells the user.
    async fn has_balancer_endpoint(&self) -> bool {
        for endpoint in &self.endpoints {
            if self.is_balancer(endpoint).await {
                errln!("{endpoint} is a load balancer: defragmenting every member of its cluster");
                return true;
            }
        }
        false
    }

    /// Whether more than one member responds at an endpoint.
    async fn is_balancer(&self, endpoint: &str) -> bool {
        let mut first_member = None;
        for _ in 0..BALANCER_DETECTION_REQUESTS {
            // Members that do not respond now will be reported when they are defragmented.
            let Ok(status) = self.client.status(endpoint).await else {
                return false;
            };
            let member = status.header.map_or(0, |header| header.member_id);
            if *first_member.get_or_insert(member) != member {
                return true;
            }
        }
        false
    }

    pub(super) async fn alarm(&self, command: AlarmCommand) -> CommandResult {
        let alarm_request = |action: AlarmAction, member_id, alarm| AlarmRequest {
            action: action.into(),
            member_id,
            alarm,
        };

        let all_members = 0;
        let all_types = 0;
        let active_alarms = self
            .client
            .alarm(alarm_request(AlarmAction::Get, all_members, all_types))
            .await?;
        let response = match command {
            AlarmCommand::List => active_alarms,
            AlarmCommand::Disarm => {
                let mut response = AlarmResponse {
                    header: active_alarms.header,
                    alarms: vec![],
                };
                let alarm_count = active_alarms.alarms.len();
                for (index, alarm) in active_alarms.alarms.iter().enumerate() {
                    let request =
                        alarm_request(AlarmAction::Deactivate, alarm.member_id, alarm.alarm);
                    let disarmed = self.client.alarm(request).await.map_err(|error| {
                        Failure::from(error).after_steps(index, alarm_count, "alarms")
                    })?;
                    response.alarms.extend(disarmed.alarms);
                }
                response
            }
        };

        self.show(
            OutputFormats::new(
                || alarms_json(&response),
                || response.alarms.iter().map(alarm_line).collect(),
            )
            .table(|| alarms_table(&response.alarms))
            .fields(|| fields::alarms(&response))
            .protobuf(&response),
        )
    }
}

/// The client reports a slow defragmentation as a timeout, but the member does not stop it.
fn defrag_failure(error: Error) -> Failure {
    match error {
        Error::Timeout { message } => Failure::new(
            Exit::OutcomeUnknown,
            message,
            "the member may still be defragmenting; allow more time with --command-timeout",
        ),
        error => error.into(),
    }
}

fn alarms_json(response: &AlarmResponse) -> Json {
    // `sparse_object` omits zero and empty fields, like Go's `omitempty`.
    let alarms = response.alarms.iter().map(|alarm| {
        json::sparse_object([
            ("memberID", alarm.member_id.into()),
            ("alarm", i64::from(alarm.alarm).into()),
        ])
    });

    json::sparse_object([
        ("header", json::header(response.header.as_ref())),
        ("alarms", alarms.collect()),
    ])
}

fn alarms_table(alarms: &[AlarmMember]) -> String {
    let mut table = new_table(["MEMBER", "ALARM"]);
    for alarm in alarms {
        table.add_row([
            text::format_id(alarm.member_id),
            alarm_name(alarm).to_owned(),
        ]);
    }
    format!("{table}\n")
}

fn alarm_line(alarm: &AlarmMember) -> String {
    format!(
        "memberID:{} alarm:{} \n",
        alarm.member_id,
        alarm_name(alarm)
    )
}

fn alarm_name(alarm: &AlarmMember) -> &'static str {
    AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |kind| kind.as_str_name())
}

/// The output formats of a response to a membership change.
fn membership_change_formats<'a>(
    header: Option<&'a ResponseHeader>,
    members: &'a [Member],
    id: u64,
    verb: &'a str,
) -> OutputFormats<'a> {
    let cluster_id = header.map_or(0, |header| header.cluster_id);
    OutputFormats::new(
        move || json::members(header, members),
        move || format!("Member {id:16x} {verb} cluster {cluster_id:16x}\n"),
    )
}

/// The settings with which to start the new member, as environment variables.
fn startup_variables(name: &str, added: &Member, members: &[Member]) -> String {
    let mut initial_cluster = Vec::new();
    for member in members {
        let name = match &member.name {
            _ if member.id == added.id => name.to_owned(),
            // Such a name would break the list. The ID can replace it, because the new member
            // recognizes the others by their URLs.
            name if name.contains(NAME_DELIMITERS) => text::format_id(member.id),
            name => name.clone(),
        };
        initial_cluster.extend(member.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
    }

    [
        format_variable("ETCD_NAME", name),
        format_variable("ETCD_INITIAL_CLUSTER", &initial_cluster.join(",")),
        format_variable(
            "ETCD_INITIAL_ADVERTISE_PEER_URLS",
            &added.peer_ur_ls.join(","),
        ),
        format_variable("ETCD_INITIAL_CLUSTER_STATE", "existing"),
    ]
    .concat()
}

/// A line that sets a variable: in double quotes as in etcdctl, unless the value needs stricter
/// quoting.
fn format_variable(name: &str, value: &str) -> String {
    let is_special_in_double_quotes = |c: char| "\"$`\\!".contains(c);
    // `is_hidden` matches control characters and unusual whitespace.
    if value.contains(|c| shell::is_hidden(c) || is_special_in_double_quotes(c)) {
        format!("{name}={}\n", shell_quote(value))
    } else {
        format!("{name}=\"{value}\"\n")
    }
}
