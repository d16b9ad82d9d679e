//! Authentication and origin checks for web UI requests.

use std::sync::Arc;

use quorate_domain::state::access::Role;

use super::{WebUiBackend, WebUiError};
use crate::request::{HttpCaller, HttpRequest, host_of};
use crate::routes::HttpPort;
use crate::server::StreamPermission;
use crate::token::api_token;

/// Authorizes one web UI request.
pub(super) struct WebUiAuth<'a> {
    pub(super) request: &'a HttpRequest<'a>,
    pub(super) backend: &'a dyn WebUiBackend,
    pub(super) port: &'a HttpPort,
    pub(super) caller: HttpCaller,
}

/// Checks whether the connection is safe from eavesdropping: encrypted, or from this machine.
pub(super) fn is_private(backend: &dyn WebUiBackend, caller: HttpCaller) -> bool {
    caller.is_private(|address| backend.is_local_address(address))
}

impl WebUiAuth<'_> {
    /// Returns the request's origin if it is the web UI of another node. A UI reconnects to other
    /// nodes when its own node fails.
    pub(super) fn peer_origin(&self) -> Option<String> {
        let origin = self.request.origin?;
        let (scheme, authority) = origin.split_once("://")?;
        let (host, port) = authority.rsplit_once(':')?;
        let known = matches!(scheme, "http" | "https")
            && port.parse() == Ok(self.port.number)
            && self.backend.hosts().iter().any(|known| known.eq_ignore_ascii_case(host));
        known.then(|| origin.to_owned())
    }

    /// Checks that the request uses a known host name and does not come from another site.
    pub(super) fn check_host_and_origin(&self) -> Result<(), WebUiError> {
        // The UI of another node may only read.
        let is_peer_read = self.request.method != "POST" && self.peer_origin().is_some();
        let request =
            HttpRequest { origin: self.request.origin.filter(|_| !is_peer_read), ..*self.request };
        match request.host_or_origin_error(&self.port.host_names) {
            Some((status, message)) => Err(WebUiError::new(status, message, "")),
            None => Ok(()),
        }
    }

    /// Checks a CORS preflight request.
    pub(super) fn preflight(&self) -> Result<(), WebUiError> {
        self.check_host_and_origin()
    }

    /// Returns the request's bearer token, if any. Fails if it was sent over an unencrypted
    /// connection from another machine.
    fn bearer_token(&self) -> Result<Option<String>, WebUiError> {
        api_token(self.request, self.caller, |address| self.backend.is_local_address(address))
            .map_err(|error| WebUiError::new(error.status(), error.message(), error.hint()))
    }

    /// Returns the name and role of the user that the API token belongs to.
    pub(super) fn authenticate(&self) -> Result<(String, Role), WebUiError> {
        self.check_host_and_origin()?;
        let hint =
            "sign in with an API token; create one with `hactl access add NAME --role operator`";
        match self.bearer_token()? {
            Some(token) => self
                .backend
                .authenticate(&token)
                .map_err(|message| WebUiError::new(401, message, hint)),
            None => Err(WebUiError::new(401, "an API token is required", hint)),
        }
    }

    /// Authorizes a request to read the cluster state. Returns the caller's name and role if it
    /// sent an API token.
    pub(super) fn authorize_read(&self) -> Result<Option<(String, Role)>, WebUiError> {
        self.check_host_and_origin()?;
        match self.request.authorization.is_some() || self.backend.is_closed() {
            true => self.authenticate().map(Some),
            false => Ok(None),
        }
    }

    /// Returns the check that an authorized read is still permitted.
    pub(super) fn stream_permission(
        &self,
        backend: Arc<dyn WebUiBackend>,
    ) -> Result<StreamPermission, WebUiError> {
        let token = self.bearer_token()?;
        Ok(StreamPermission(Arc::new(move || match &token {
            Some(token) => backend.authenticate(token).is_ok(),
            None => !backend.is_closed(),
        })))
    }

    /// Authorizes an action and returns the caller's token. The role is checked where the action is
    /// performed.
    pub(super) fn authorize_action(&self) -> Result<String, WebUiError> {
        self.authenticate()?;
        let origin = self.request.origin.and_then(|origin| origin.split_once("://"));
        let same_origin = origin.zip(self.request.host).is_some_and(|((_, at), host)| {
            at.eq_ignore_ascii_case(host) && !host_of(host).is_empty()
        });
        if !same_origin {
            let hint = "open the web UI of this node; in scripts, use `hactl` or the gRPC API";
            return Err(WebUiError::new(
                403,
                "actions are accepted only from this node's own web UI",
                hint,
            ));
        }
        Ok(self.bearer_token()?.unwrap_or_default())
    }
}
