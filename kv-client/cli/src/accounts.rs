//! `user`, `role` and `auth`: users, roles and permissions.
//!
//! `Caller::Etcdctl` means that the program was started under the name `etcdctl`, which accepts
//! empty passwords and unconfirmed ranges.

use bytes::Bytes;
use clap::{Subcommand, ValueEnum};
use kv_process::plain::{EscapeControls, escape_controls};
use kv_proto::authpb::permission::Type;
use kv_proto::authpb::{Permission, UserAddOptions};
use kv_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGetResponse,
    AuthRoleListRequest, AuthRoleRevokePermissionRequest, AuthStatusResponse, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGetResponse,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest, ResponseHeader,
};
use prost::Message;

use super::{
    caller::Caller,
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    fields::{self, Fields},
    formats::OutputFormats,
    global::WriteOut,
    json::{self, Json},
    output::{new_table, print},
    password,
    ranges::key_bounds,
    scope::{ScopeFlags, print_range_note},
    text,
    values::{bytes_parser, range_end_parser},
};
use kv_client::{internals::ZERO_KEY, prefix_end};

/// Commands about users.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum UserCommand {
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
        /// Accept an empty password from standard input; Quorate accepts no login with it
        #[arg(long, short)]
        yes: bool,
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
pub(crate) enum RoleCommand {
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
        /// Confirms a range, or all keys.
        #[command(flatten)]
        scope: ScopeFlags,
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
pub(crate) struct KeysArgs {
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
        key_bounds(
            &self.key,
            self.range_end.as_ref(),
            self.prefix,
            self.from_key,
        )
    }
}

/// The access that a permission grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Access {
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
pub(crate) enum AuthCommand {
    /// Enable authentication; the root user must exist and have the root role
    Enable,
    /// Disable authentication; all clients then have full access
    Disable,
    /// Show whether authentication is enabled
    Status,
}

type Header<'a> = Option<&'a ResponseHeader>;

impl Session {
    /// Prints a response that only confirms success. `message` has no trailing newline.
    fn show_confirmation(
        &self,
        header: Header<'_>,
        response: &impl Message,
        message: String,
    ) -> CommandResult {
        self.show(
            OutputFormats::new(
                || json::header_only(header),
                || escape_controls(message) + "\n",
            )
            .fields(|| Fields::from_header(header))
            .protobuf(response),
        )
    }

    /// An empty password locks the user out, and usually comes from a missing file or an unset
    /// shell variable. `flag` confirms that the user is meant to have none.
    fn refuse_empty_password(&self, password: &str, flag: &str) -> Result<(), Failure> {
        if !password.is_empty() || self.caller == Caller::Etcdctl {
            return Ok(());
        }
        Err(Failure::usage(
            "the new password is empty, so the user could not log in with it",
            format!(
                "nothing was changed; check for an unset variable or an empty file, or pass {flag} for a user that logs in with a certificate"
            ),
        ))
    }

    pub(super) async fn run_user_command(&self, command: &UserCommand) -> CommandResult {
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
                let message = format!("User {user} deleted");
                let response = self
                    .client
                    .user_delete(AuthUserDeleteRequest { name: user })
                    .await?;
                self.show_confirmation(response.header.as_ref(), &response, message)
            }
            UserCommand::Get { user, detail } => self.user_get(user, detail).await,
            UserCommand::List => {
                let response = self.client.user_list(AuthUserListRequest {}).await?;
                let formats =
                    name_list_formats(response.header.as_ref(), "users", "USER", &response.users);
                self.show(formats.protobuf(&response))
            }
            UserCommand::Passwd {
                user,
                interactive,
                yes,
            } => {
                let request = AuthUserChangePasswordRequest {
                    password: read_new_password(&user, interactive)?,
                    name: user,
                    ..Default::default()
                };
                if !yes {
                    self.refuse_empty_password(&request.password, "--yes")?;
                }

                let response = self.client.user_change_password(request).await?;
                self.show_confirmation(
                    response.header.as_ref(),
                    &response,
                    "Password updated".to_owned(),
                )
            }
            UserCommand::GrantRole { user, role } => {
                let message = format!("Role {role} is granted to user {user}");
                let request = AuthUserGrantRoleRequest { user, role };
                let response = self.client.user_grant_role(request).await?;
                self.show_confirmation(response.header.as_ref(), &response, message)
            }
            UserCommand::RevokeRole { user, role } => {
                let message = format!("Role {role} is revoked from user {user}");
                let request = AuthUserRevokeRoleRequest { name: user, role };
                let response = self.client.user_revoke_role(request).await?;
                self.show_confirmation(response.header.as_ref(), &response, message)
            }
        }
    }

    async fn user_add(
        &self,
        user: String,
        password_flag: Option<String>,
        no_password: bool,
        interactive: bool,
    ) -> CommandResult {
        let (name, password) = match (password_flag, user.split_once(':')) {
            (Some(password), _) => (user, password),
            (None, _) if no_password => (user, String::new()),
            (None, Some((name, password))) => (name.to_owned(), password.to_owned()),
            (None, None) => {
                let password = read_new_password(&user, interactive)?;
                (user, password)
            }
        };
        if !no_password {
            self.refuse_empty_password(&password, "--no-password")?;
        }

        let message = format!("User {name} created");
        let request = AuthUserAddRequest {
            name,
            password,
            options: Some(UserAddOptions { no_password }),
            ..Default::default()
        };
        let response = self.client.user_add(request).await?;
        self.show_confirmation(response.header.as_ref(), &response, message)
    }

    async fn user_get(&self, user: String, detail: bool) -> CommandResult {
        let request = AuthUserGetRequest { name: user.clone() };
        let response = self.client.user_get(request).await?;

        if detail {
            // The text between the roles is omitted for JSON output, which it would make invalid.
            let print_unless_json = |text: String| match self.write_out {
                Some(WriteOut::Json) => Ok(()),
                _ => print(text),
            };

            print_unless_json(format!("User: {}\n", EscapeControls(user)))?;
            for role in response.roles {
                print_unless_json("\n".to_owned())?;
                self.role_get(role).await?;
            }
            return Ok(Exit::Ok);
        }

        let user = escape_controls(user);
        let roles: Vec<String> = response.roles.iter().map(escape_controls).collect();
        let formats = OutputFormats::new(|| user_json(&response), || user_text(&user, &roles))
            .table(|| user_table(&user, &roles))
            .protobuf(&response);
        self.show(formats)
    }

    pub(super) async fn run_role_command(&self, command: &RoleCommand) -> CommandResult {
        match command.clone() {
            RoleCommand::Add { role } => {
                let message = format!("Role {role} created");
                let response = self
                    .client
                    .role_add(AuthRoleAddRequest { name: role })
                    .await?;
                self.show_confirmation(response.header.as_ref(), &response, message)
            }
            RoleCommand::Delete { role } => {
                let message = format!("Role {role} deleted");
                let response = self
                    .client
                    .role_delete(AuthRoleDeleteRequest { role })
                    .await?;
                self.show_confirmation(response.header.as_ref(), &response, message)
            }
            RoleCommand::Get { role } => self.role_get(role).await,
            RoleCommand::List => {
                let response = self.client.role_list(AuthRoleListRequest {}).await?;
                let header = response.header.as_ref();
                let formats = name_list_formats(header, "roles", "ROLE", &response.roles);
                self.show(
                    formats
                        .fields(|| fields::roles(header, &response.roles))
                        .protobuf(&response),
                )
            }
            RoleCommand::GrantPermission {
                role,
                permission,
                keys,
                scope,
            } => {
                let (key, range_end) = keys.bounds();
                let second_argument = keys.range_end.as_ref();
                match self.caller {
                    Caller::Etcdctl => print_range_note(&keys.key, second_argument),
                    Caller::Shell | Caller::Prompt => {
                        scope.check("grant access to", (&key, &range_end), second_argument)?
                    }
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

                let response = self.client.role_grant_permission(&role, permission).await?;
                self.show_confirmation(
                    response.header.as_ref(),
                    &response,
                    format!("Role {role} updated"),
                )
            }
            RoleCommand::RevokePermission { role, keys } => {
                let (key, range_end) = keys.bounds();
                let scope = if range_end.is_empty() { "key" } else { "range" };
                let range = format_range(&key, &range_end);
                let message = format!("Permission of {scope} {range} is revoked from role {role}");

                let request = AuthRoleRevokePermissionRequest {
                    role,
                    key,
                    range_end,
                };
                let response = self.client.role_revoke_permission(request).await?;
                self.show_confirmation(response.header.as_ref(), &response, message)
            }
        }
    }

    async fn role_get(&self, role: String) -> CommandResult {
        let response = self
            .client
            .role_get(AuthRoleGetRequest { role: role.clone() })
            .await?;

        self.show(
            OutputFormats::new(|| role_json(&response), || role_text(&role, &response))
                .table(|| role_table(&role, &response))
                .fields(|| fields::role(response.header.as_ref(), &response.perm))
                .protobuf(&response),
        )
    }

    pub(super) async fn run_auth_command(&self, command: AuthCommand) -> CommandResult {
        match command {
            AuthCommand::Enable => {
                let response = self.client.auth_enable().await?;
                self.show_auth_change(response.header.as_ref(), "Authentication Enabled\n")
            }
            AuthCommand::Disable => {
                let response = self.client.auth_disable().await?;
                self.show_auth_change(response.header.as_ref(), "Authentication Disabled\n")
            }
            AuthCommand::Status => {
                let response = self.client.auth_status().await?;
                let formats = OutputFormats::new(
                    || auth_status_json(&response),
                    || auth_status_text(&response),
                )
                .table(|| auth_status_table(&response))
                .protobuf(&response);
                self.show(formats)
            }
        }
    }

    /// Confirms that authentication was enabled or disabled. `message` ends with a line break.
    fn show_auth_change(&self, header: Header<'_>, message: &str) -> CommandResult {
        self.show(OutputFormats::new(
            || json::header_only(header),
            || message.to_owned(),
        ))
    }
}

/// The output formats of a list of names.
fn name_list_formats<'a>(
    header: Header<'a>,
    json_field: &'static str,
    heading: &'static str,
    names: &'a [String],
) -> OutputFormats<'a> {
    OutputFormats::new(
        // A sparse object omits empty and zero fields, like Go's `omitempty`.
        move || json::sparse_object([("header", json::header(header)), (json_field, names.into())]),
        || {
            names
                .iter()
                .map(|name| escape_controls(name) + "\n")
                .collect()
        },
    )
    .table(move || {
        let mut table = new_table([heading]);
        for name in names {
            table.add_row([escape_controls(name)]);
        }
        format!("{table}\n")
    })
}

fn read_new_password(user: &str, interactive: bool) -> Result<String, Failure> {
    if interactive {
        password::prompt_for_new_password(&escape_controls(user))
    } else {
        password::read_line()
    }
}

fn user_json(response: &AuthUserGetResponse) -> Json {
    json::sparse_object([
        ("header", json::header(response.header.as_ref())),
        ("roles", response.roles.as_slice().into()),
    ])
}

fn user_table(user: &str, roles: &[String]) -> String {
    let mut table = new_table(["USER", "ROLES"]);
    table.add_row([user, roles.join("\n").as_str()]);
    format!("{table}\n")
}

fn user_text(user: &str, roles: &[String]) -> String {
    let roles: String = roles.iter().map(|role| format!(" {role}")).collect();
    format!("User: {user}\nRoles:{roles}\n")
}

fn auth_status_json(response: &AuthStatusResponse) -> Json {
    json::sparse_object([
        ("header", json::header(response.header.as_ref())),
        ("enabled", response.enabled.into()),
        ("authRevision", response.auth_revision.into()),
    ])
}

fn auth_status_table(response: &AuthStatusResponse) -> String {
    let mut table = new_table(["ENABLED", "AUTH REVISION"]);
    table.add_row([
        response.enabled.to_string(),
        response.auth_revision.to_string(),
    ]);
    format!("{table}\n")
}

fn auth_status_text(response: &AuthStatusResponse) -> String {
    let enabled = response.enabled;
    let revision = response.auth_revision;
    format!("Authentication Status: {enabled}\nAuthRevision: {revision}\n")
}

fn role_json(response: &AuthRoleGetResponse) -> Json {
    json::sparse_object([
        ("header", json::header(response.header.as_ref())),
        ("perm", response.perm.iter().map(permission_json).collect()),
    ])
}

fn permission_json(permission: &Permission) -> Json {
    json::sparse_object([
        ("permType", i64::from(permission.perm_type).into()),
        ("key", json::bytes(&permission.key)),
        ("range_end", json::bytes(&permission.range_end)),
    ])
}

fn role_table(role: &str, response: &AuthRoleGetResponse) -> String {
    let mut table = new_table(["ROLE", "PERMISSION", "KEYS"]);
    for permission in &response.perm {
        let kind = permission.perm_type().as_str_name().to_lowercase();
        table.add_row(
            [role.to_owned(), kind, format_permitted_keys(permission)].map(escape_controls),
        );
    }
    format!("{table}\n")
}

/// The permissions of a role, with reading and writing listed separately, as in etcdctl.
fn role_text(role: &str, response: &AuthRoleGetResponse) -> String {
    let mut out = format!("Role {}\n", EscapeControls(role));
    // A read-write permission appears under both headings.
    for (heading, excluded_type) in [("KV Read:", Type::Write), ("KV Write:", Type::Read)] {
        out.push_str(heading);
        out.push('\n');

        for permission in response
            .perm
            .iter()
            .filter(|permission| permission.perm_type() != excluded_type)
        {
            out.push_str(&format!(
                "\t{}\n",
                EscapeControls(format_permitted_keys(permission))
            ));
        }
    }

    out
}

/// The key or range of a permission, followed by `(prefix KEY)` if the range is exactly a prefix.
/// A `range_end` of `ZERO_KEY` means that the range has no upper end.
fn format_permitted_keys(permission: &Permission) -> String {
    let Permission { key, range_end, .. } = permission;
    let range = format_range(key, range_end);
    let is_bounded_range = !range_end.is_empty() && &range_end[..] != ZERO_KEY;
    if is_bounded_range && *range_end == prefix_end(key) {
        return format!("{range} (prefix {})", text::format_key(key));
    }
    range
}

fn format_range(key: &Bytes, range_end: &Bytes) -> String {
    let first = text::format_key(key);
    match &range_end[..] {
        [] => first.into_owned(),
        ZERO_KEY => format!("[{first}, <open ended>"),
        end => format!("[{first}, {})", text::format_key(end)),
    }
}
