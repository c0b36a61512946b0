//! Shares a client's login with requests that are sent by other means.

use http::HeaderValue;

use crate::connection::Channel;
use crate::{Client, Error, failover};

impl Client {
    /// The token of this client, for requests that are sent by other means as the same user.
    /// Fetches one if necessary. `None` if authentication is not enabled or the client has no
    /// credentials.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the user name or password is wrong, [`Error::NoQuorum`],
    /// [`Error::Timeout`].
    pub async fn token(&self) -> Result<Option<HeaderValue>, Error> {
        let call = |channel: Channel| async move { Ok(channel.token()) };
        failover::read(self.pool(), self.timeouts(), call).await
    }

    /// Discards a token that a server has rejected. The next call fetches a new one.
    pub fn give_up_token(&self) {
        self.pool().auth().discard_token();
    }
}
