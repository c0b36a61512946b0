//! `user`, `role` and `auth`: users, roles and permissions.

use bytes::Bytes;
use clap::{Subcommand, ValueEnum};
use kv_process::errln;
use kv_process::plain::{Plain, plain};
use kv_proto::authpb::permission::Type;
use kv_proto::authpb::{Permission, UserAddOptions};
use kv_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGetResponse,
    AuthRoleListRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest, ResponseHeader,
};
use prost::Message;

use super::{
    all_keys::{is_all_keys, warn_of_empty_prefix},
    caller::Caller,
    commands::{Outcome, Session},
    exit::{Exit, Failure},
    fields::{self, Fields},
    forms::Forms,
    global::WriteOut,
    json,
    output::{print, table},
    password,
    range_warning::note_range,
    ranges::bounds,
    text,
    values::{bytes_parser, range_end_parser},
};
use kv_client::{internals::ZERO_KEY, prefix_end};

/// Commands about users.
#[derive(Clone, Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user; prompts for the password unless it is passed as an argument
    Add {
        /// The name, or NAME:PASSWORD
        #[arg(value_name = "NAME[:PASSWORD]")]
        user: String,
        /// The password
        #[arg(long, value_name = "PASSWORD", allow_hyphen_values = true)]
        new_user_password: Option<String>,
        /// Create the user without a password; it can log in only with a client certificate
        #[arg(long, conflicts_with = "new_user_password")]
        no_password: bool,
        /// Prompt for the password at the terminal; false reads it from standard input
        #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
        interactive: bool,
    },
    /// Delete a user
    Delete {
        /// The user
        user: String,
    },
    /// Show a user's roles
    Get {
        /// The user
        user: String,
        /// Also show the permissions of each role
        #[arg(long)]
        detail: bool,
    },
    /// List the users
    List,
    /// Change a password
    Passwd {
        /// The user
        user: String,
        /// Prompt for the password at the terminal; false reads it from standard input
        #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
        interactive: bool,
    },
    /// Grant a role to a user
    GrantRole {
        /// The user
        user: String,
        /// The role
        role: String,
    },
    /// Revoke a role from a user
    RevokeRole {
        /// The user
        user: String,
        /// The role
        role: String,
    },
}

/// Commands about roles.
#[derive(Clone, Debug, Subcommand)]
pub enum RoleCommand {
    /// Add a role
    Add {
        /// The role
        role: String,
    },
    /// Delete a role
    Delete {
        /// The role
        role: String,
    },
    /// Show the permissions of a role
    Get {
        /// The role
        role: String,
    },
    /// List the roles
    List,
    /// Grant a permission to a role
    GrantPermission {
        /// The role
        role: String,
        /// Access to grant
        #[arg(ignore_case = true)]
        permission: Access,
        /// The keys to which the permission applies.
        #[command(flatten)]
        keys: KeysArgs,
    },
    /// Revoke a permission from a role
    RevokePermission {
        /// The role
        role: String,
        /// The keys of the permission, exactly as they were granted.
        #[command(flatten)]
        keys: KeysArgs,
    },
}

/// The keys to which a permission applies.
#[derive(Clone, Debug, clap::Args)]
pub struct KeysArgs {
    /// The key, or the first key of a range
    #[arg(value_parser = bytes_parser())]
    pub key: Bytes,
    /// The end of the range (exclusive)
    #[arg(value_parser = range_end_parser(), conflicts_with_all = ["prefix", "from_key"])]
    pub range_end: Option<Bytes>,
    /// All keys that begin with KEY
    #[arg(long, conflicts_with = "from_key")]
    pub prefix: bool,
    /// KEY and all keys after it
    #[arg(long)]
    pub from_key: bool,
}

impl KeysArgs {
    fn bounds(&self) -> (Bytes, Bytes) {
        bounds(
            &self.key,
            self.range_end.as_ref(),
            self.prefix,
            self.from_key,
        )
    }
}

/// The access that a permission grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Access {
    /// Read access
    Read,
    /// Write access
    Write,
    /// Read and write access
    #[value(name = "readwrite")]
    ReadWrite,
}

/// Commands about authentication.
#[derive(Clone, Copy, Debug, Subcommand)]
pub enum AuthCommand {
    /// Enable authentication; the root user must exist and have the root role
    Enable,
    /// Disable authentication; all clients then have full access
    Disable,
    /// Show whether authentication is enabled
    Status,
}

type Header<'a> = Option<&'a ResponseHeader>;

impl Session {
    /// Prints a response that only confirms success. `said` is one line, without its end.
    fn done(&self, header: Header<'_>, answer: &impl Message, said: String) -> Outcome {
        self.show(
            Forms::new(|| json::bare(header), || plain(said) + "\n")
                .fields(|| Fields::of(header))
                .protobuf(answer),
        )
    }

    /// A missing file or an unset variable must not lock a user out silently.
    fn warn_of_empty_password(&self, user: &str, password: &str) {
        if password.is_empty() && self.caller != Caller::Etcdctl {
            errln!(
                "warning: the password of {user:?} is empty; Quorate accepts no login with an empty password"
            );
        }
    }

    pub(super) async fn user(&self, command: &UserCommand) -> Outcome {
        match command.clone() {
            UserCommand::Add {
                user,
                new_user_password,
                no_password,
                interactive,
            } => {
                self.user_add(user, new_user_password, no_password, interactive)
                    .await
            }
            UserCommand::Delete { user } => {
                let said = format!("User {user} deleted");
                let answer = self
                    .client
                    .user_delete(AuthUserDeleteRequest { name: user })
                    .await?;
                self.done(answer.header.as_ref(), &answer, said)
            }
            UserCommand::Get { user, detail } => self.user_get(user, detail).await,
            UserCommand::List => {
                let answer = self.client.user_list(AuthUserListRequest {}).await?;
                let forms = names(answer.header.as_ref(), "users", "USER", &answer.users);
                self.show(forms.protobuf(&answer))
            }
            UserCommand::Passwd { user, interactive } => {
                let request = AuthUserChangePasswordRequest {
                    password: new_password(&user, interactive)?,
                    name: user,
                    ..Default::default()
                };
                self.warn_of_empty_password(&request.name, &request.password);
                let answer = self.client.user_change_password(request).await?;
                self.done(
                    answer.header.as_ref(),
                    &answer,
                    "Password updated".to_owned(),
                )
            }
            UserCommand::GrantRole { user, role } => {
                let said = format!("Role {role} is granted to user {user}");
                let request = AuthUserGrantRoleRequest { user, role };
                let answer = self.client.user_grant_role(request).await?;
                self.done(answer.header.as_ref(), &answer, said)
            }
            UserCommand::RevokeRole { user, role } => {
                let said = format!("Role {role} is revoked from user {user}");
                let request = AuthUserRevokeRoleRequest { name: user, role };
                let answer = self.client.user_revoke_role(request).await?;
                self.done(answer.header.as_ref(), &answer, said)
            }
        }
    }

    async fn user_add(
        &self,
        user: String,
        given: Option<String>,
        no_password: bool,
        interactive: bool,
    ) -> Outcome {
        let (name, password) = match (given, user.split_once(':')) {
            (Some(password), _) => (user, password),
            (None, _) if no_password => (user, String::new()),
            (None, Some((name, password))) => (name.to_owned(), password.to_owned()),
            (None, None) => {
                let password = new_password(&user, interactive)?;
                (user, password)
            }
        };
        if !no_password {
            self.warn_of_empty_password(&name, &password);
        }

        let said = format!("User {name} created");
        let request = AuthUserAddRequest {
            name,
            password,
            options: Some(UserAddOptions { no_password }),
            ..Default::default()
        };
        let answer = self.client.user_add(request).await?;
        self.done(answer.header.as_ref(), &answer, said)
    }

    async fn user_get(&self, user: String, detail: bool) -> Outcome {
        let request = AuthUserGetRequest { name: user.clone() };
        let answer = self.client.user_get(request).await?;
        if detail {
            // Omitted for JSON, because the output would no longer be valid.
            let text = |text: String| match self.write_out {
                Some(WriteOut::Json) => Ok(()),
                _ => print(text),
            };
            text(format!("User: {}\n", Plain(user)))?;
            for role in answer.roles {
                text("\n".to_owned())?;
                self.role_get(role).await?;
            }
            return Ok(Exit::Ok);
        }
        let json = || {
            json::lean([
                ("header", json::header(answer.header.as_ref())),
                ("roles", answer.roles.as_slice().into()),
            ])
        };
        let user = plain(user);
        let roles: Vec<String> = answer.roles.iter().map(plain).collect();
        let row = || {
            let mut table = table(["USER", "ROLES"]);
            table.add_row([&user, &roles.join("\n")]);
            format!("{table}\n")
        };
        let lines = || {
            let roles: String = roles.iter().map(|role| format!(" {role}")).collect();
            format!("User: {user}\nRoles:{roles}\n")
        };
        self.show(Forms::new(json, lines).table(row).protobuf(&answer))
    }

    pub(super) async fn role(&self, command: &RoleCommand) -> Outcome {
        match command.clone() {
            RoleCommand::Add { role } => {
                let said = format!("Role {role} created");
                let answer = self
                    .client
                    .role_add(AuthRoleAddRequest { name: role })
                    .await?;
                self.done(answer.header.as_ref(), &answer, said)
            }
            RoleCommand::Delete { role } => {
                let said = format!("Role {role} deleted");
                let answer = self
                    .client
                    .role_delete(AuthRoleDeleteRequest { role })
                    .await?;
                self.done(answer.header.as_ref(), &answer, said)
            }
            RoleCommand::Get { role } => self.role_get(role).await,
            RoleCommand::List => {
                let answer = self.client.role_list(AuthRoleListRequest {}).await?;
                let header = answer.header.as_ref();
                let forms = names(header, "roles", "ROLE", &answer.roles);
                self.show(
                    forms
                        .fields(|| fields::roles(header, &answer.roles))
                        .protobuf(&answer),
                )
            }
            RoleCommand::GrantPermission {
                role,
                permission,
                keys,
            } => {
                note_range(&keys.key, keys.range_end.as_ref());
                let (key, range_end) = keys.bounds();
                if is_all_keys(&key, &range_end) && self.caller != Caller::Etcdctl {
                    warn_of_empty_prefix("this permission");
                }

                let kind = match permission {
                    Access::Read => Type::Read,
                    Access::Write => Type::Write,
                    Access::ReadWrite => Type::Readwrite,
                };
                let permission = Permission {
                    perm_type: kind.into(),
                    key,
                    range_end,
                };
                let answer = self.client.role_grant_permission(&role, permission).await?;
                self.done(
                    answer.header.as_ref(),
                    &answer,
                    format!("Role {role} updated"),
                )
            }
            RoleCommand::RevokePermission { role, keys } => {
                let (key, range_end) = keys.bounds();
                let which = if range_end.is_empty() { "key" } else { "range" };
                let range = range_text(&key, &range_end);
                let said = format!("Permission of {which} {range} is revoked from role {role}");
                let request = AuthRoleRevokePermissionRequest {
                    role,
                    key,
                    range_end,
                };
                let answer = self.client.role_revoke_permission(request).await?;
                self.done(answer.header.as_ref(), &answer, said)
            }
        }
    }

    async fn role_get(&self, role: String) -> Outcome {
        let answer = self
            .client
            .role_get(AuthRoleGetRequest { role: role.clone() })
            .await?;
        let json = || {
            let form = |permission: &Permission| {
                json::lean([
                    ("permType", i64::from(permission.perm_type).into()),
                    ("key", json::bytes(&permission.key)),
                    ("range_end", json::bytes(&permission.range_end)),
                ])
            };
            json::lean([
                ("header", json::header(answer.header.as_ref())),
                ("perm", answer.perm.iter().map(form).collect()),
            ])
        };
        let rows = || {
            let mut table = table(["ROLE", "PERMISSION", "KEYS"]);
            for permission in &answer.perm {
                let kind = permission.perm_type().as_str_name().to_lowercase();
                table.add_row([role.clone(), kind, permitted(permission)].map(plain));
            }
            format!("{table}\n")
        };
        self.show(
            Forms::new(json, || role_lines(&role, &answer))
                .table(rows)
                .fields(|| fields::role(answer.header.as_ref(), &answer.perm))
                .protobuf(&answer),
        )
    }

    pub(super) async fn auth(&self, command: AuthCommand) -> Outcome {
        match command {
            AuthCommand::Enable => {
                let answer = self.client.auth_enable().await?;
                self.switched(answer.header.as_ref(), "Authentication Enabled\n")
            }
            AuthCommand::Disable => {
                let answer = self.client.auth_disable().await?;
                self.switched(answer.header.as_ref(), "Authentication Disabled\n")
            }
            AuthCommand::Status => {
                let answer = self.client.auth_status().await?;
                let json = || {
                    json::lean([
                        ("header", json::header(answer.header.as_ref())),
                        ("enabled", answer.enabled.into()),
                        ("authRevision", answer.auth_revision.into()),
                    ])
                };
                let row = || {
                    let mut table = table(["ENABLED", "AUTH REVISION"]);
                    table.add_row([answer.enabled.to_string(), answer.auth_revision.to_string()]);
                    format!("{table}\n")
                };
                let lines = || {
                    let enabled = answer.enabled;
                    let revision = answer.auth_revision;
                    format!("Authentication Status: {enabled}\nAuthRevision: {revision}\n")
                };
                self.show(Forms::new(json, lines).table(row).protobuf(&answer))
            }
        }
    }

    fn switched(&self, header: Header<'_>, said: &str) -> Outcome {
        self.show(Forms::new(|| json::bare(header), || said.to_owned()))
    }
}

/// The output formats of a list of names.
fn names<'a>(
    header: Header<'a>,
    what: &'static str,
    heading: &'static str,
    names: &'a [String],
) -> Forms<'a> {
    let json = move || json::lean([("header", json::header(header)), (what, names.into())]);
    let rows = move || {
        let mut table = table([heading]);
        names.iter().for_each(|name| {
            table.add_row([plain(name)]);
        });
        format!("{table}\n")
    };
    let lines = || names.iter().map(|name| plain(name) + "\n").collect();
    Forms::new(json, lines).table(rows)
}

fn new_password(user: &str, interactive: bool) -> Result<String, Failure> {
    if interactive {
        password::ask_new(&plain(user))
    } else {
        password::read_line()
    }
}

/// The permissions of a role, with reading and writing listed separately, as in etcdctl.
fn role_lines(role: &str, answer: &AuthRoleGetResponse) -> String {
    let mut out = format!("Role {}\n", Plain(role));
    for (heading, other) in [("KV Read:", Type::Write), ("KV Write:", Type::Read)] {
        out.push_str(heading);
        out.push('\n');
        for permission in answer
            .perm
            .iter()
            .filter(|permission| permission.perm_type() != other)
        {
            out.push_str(&format!("\t{}\n", Plain(permitted(permission))));
        }
    }
    out
}

fn permitted(permission: &Permission) -> String {
    let Permission { key, range_end, .. } = permission;
    let range = range_text(key, range_end);
    if !range_end.is_empty() && &range_end[..] != ZERO_KEY && *range_end == prefix_end(key) {
        return format!("{range} (prefix {})", text::key(key));
    }
    range
}

fn range_text(key: &Bytes, range_end: &Bytes) -> String {
    let first = text::key(key);
    match &range_end[..] {
        [] => first.into_owned(),
        ZERO_KEY => format!("[{first}, <open ended>"),
        end => format!("[{first}, {})", text::key(end)),
    }
}
