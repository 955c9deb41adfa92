//! The credentials of clients: an authority to trust, and the token of a user.

use std::path::PathBuf;

use anyhow::Result;
use reqwest::header::{AUTHORIZATION, HeaderMap};
use sagedb_client::{self as client, ClientError, http};

/// The access to a cluster. The default is for a cluster without TLS and users.
#[derive(Clone, Default, Debug)]
pub(crate) struct Access {
    /// The certificate of the cluster's authority, if the cluster speaks TLS.
    pub(crate) authority: Option<PathBuf>,
    /// The token of a user who may do everything, if the cluster has users.
    pub(crate) token: Option<String>,
}

impl Access {
    /// An HTTP client that connects directly.
    pub(crate) fn http(&self) -> Result<reqwest::ClientBuilder> {
        let mut headers = HeaderMap::new();
        if let Some(token) = &self.token {
            headers.insert(AUTHORIZATION, format!("Bearer {token}").parse()?);
        }
        Ok(http(self.authority.as_deref())?.no_proxy().default_headers(headers))
    }

    /// A client of the library.
    pub(crate) fn library<'a>(
        &self,
        urls: impl Iterator<Item = &'a str>,
    ) -> Result<client::Client, ClientError> {
        let client = match &self.authority {
            Some(authority) => client::Client::trusting(urls, authority),
            None => client::Client::new(urls),
        };
        Ok(match &self.token {
            Some(token) => client?.with_token(token),
            None => client?,
        })
    }
}
