//! The flags with which the balancer and the web app get their credentials for the store.

use std::{fmt, io, path::PathBuf};

use crate::{
    Credentials,
    password_file::{PasswordFile, read_password},
};

/// The user as which a server connects to the store.
#[derive(Clone, Default, clap::Args)]
#[command(next_help_heading = "User")]
pub struct LoginArgs {
    /// User to authenticate as, if the store has authentication enabled
    #[arg(
        long,
        env = "QUORATE_USER",
        hide_env_values = true,
        value_name = "NAME[:PASSWORD]"
    )]
    pub user: Option<String>,
    /// Password of --user; prefer the variable or a file, since other users can see command lines
    #[arg(
        long,
        env = "QUORATE_PASSWORD",
        hide_env_values = true,
        value_name = "PASSWORD"
    )]
    pub password: Option<String>,
    /// File with the password of --user
    #[arg(long, env = "QUORATE_PASSWORD_FILE", value_name = "FILE")]
    pub password_file: Option<PathBuf>,
}

impl fmt::Debug for LoginArgs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginArgs")
            .field("user", &self.user.as_deref().map(user_name))
            .field("password_file", &self.password_file)
            .finish_non_exhaustive()
    }
}

/// An error in the flags.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// The password file cannot be read.
    #[error("--password-file {} cannot be read", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The error of the read.
        source: io::Error,
    },
    /// A user was named without a password.
    #[error("--user {user} needs a password: use --password-file or QUORATE_PASSWORD")]
    NoPassword {
        /// The user.
        user: String,
    },
}

impl LoginArgs {
    /// The user and its password, or `None` if no user is named. Empty variables are ignored.
    ///
    /// # Errors
    /// [`LoginError`], whose text names the flag.
    pub fn credentials(&self) -> Result<Option<Credentials>, LoginError> {
        let Some(user) = self.user.as_deref().filter(|user| !user.is_empty()) else {
            return Ok(None);
        };

        let password = match password_file(self) {
            Some(PasswordFile { path, .. }) => Some(
                read_password(&path).map_err(|source| LoginError::Unreadable { path, source })?,
            ),
            None => self
                .password
                .clone()
                .filter(|password| !password.is_empty()),
        };

        let credentials = Credentials::new(user, password.as_deref());
        if credentials.password.is_empty() {
            let user = user_name(user).to_owned();
            return Err(LoginError::NoPassword { user });
        }
        Ok(Some(credentials))
    }
}

/// The name in `NAME[:PASSWORD]`.
fn user_name(user: &str) -> &str {
    user.split_once(':').map_or(user, |(name, _)| name)
}

/// The file from which these flags take the password, if any. `--password` takes precedence over
/// it, and an empty value counts as not set.
pub fn password_file(login: &LoginArgs) -> Option<PasswordFile> {
    let path = login.password_file.as_deref()?;
    let is_file_used =
        !path.as_os_str().is_empty() && login.password.as_deref().is_none_or(str::is_empty);
    is_file_used.then(|| PasswordFile::new(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_comes_from_the_flag_the_file_or_the_user_argument() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("password");
        std::fs::write(&file, "from: a file\n").unwrap();
        let resolve_credentials = |user: &str, password: &str, file: Option<&PathBuf>| {
            let args = LoginArgs {
                user: Some(user.into()),
                password: Some(password.into()),
                password_file: file.cloned(),
            };
            // The debug output must not show the password.
            assert!(!format!("{args:?}").contains("s3\""));
            let credentials = args.credentials().map_err(|error| error.to_string())?;
            Ok(credentials.map(|Credentials { name, password }| (name, password)))
        };
        let expected =
            |name: &str, password: &str| Ok(Some((name.to_owned(), password.to_owned())));

        assert_eq!(resolve_credentials("", "", Some(&file)), Ok(None));
        assert_eq!(
            resolve_credentials("web:s:3", "", None),
            expected("web", "s:3")
        );
        assert_eq!(
            resolve_credentials("web", "s3", Some(&file)),
            expected("web", "s3")
        );
        assert_eq!(
            resolve_credentials("web", "", Some(&file)),
            expected("web", "from: a file")
        );

        let missing: Result<_, String> = resolve_credentials("web", "", None);
        assert!(missing.unwrap_err().contains("--password-file"));
        let empty: Result<_, String> = resolve_credentials("web:s3", "", Some(&"/dev/null".into()));
        assert!(empty.unwrap_err().starts_with("--user web needs"));
        let unreadable: Result<_, String> =
            resolve_credentials("web", "", Some(&dir.path().join("none")));
        assert!(unreadable.unwrap_err().starts_with("--password-file"));
    }
}
