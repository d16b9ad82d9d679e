//! Authentication and origin checks for web UI requests.

use std::net::IpAddr;

use quorate_domain::access::Role;

use super::{Desk, Refusal};
use crate::answer::Port;
use crate::request::{Asked, Caller, host_of};

/// Authorizes one web UI request.
pub(super) struct Door<'a> {
    pub(super) asked: &'a Asked<'a>,
    pub(super) desk: &'a dyn Desk,
    pub(super) port: &'a Port,
    pub(super) caller: Caller,
}

/// Checks whether the connection is safe from eavesdropping: encrypted, or from this machine.
pub(super) fn is_private(desk: &dyn Desk, caller: Caller) -> bool {
    let here = |address: IpAddr| address.is_loopback() || desk.is_here(address);
    caller.encrypted || caller.address.is_some_and(|address| here(address.ip().to_canonical()))
}

impl Door<'_> {
    /// Returns the request's origin if it is the web UI of another node. A UI reconnects to other
    /// nodes when its own node fails.
    pub(super) fn origin(&self) -> Option<String> {
        let origin = self.asked.origin?;
        let (scheme, authority) = origin.split_once("://")?;
        let (host, port) = authority.rsplit_once(':')?;
        let known = matches!(scheme, "http" | "https")
            && port.parse() == Ok(self.port.number)
            && self.desk.hosts().iter().any(|known| known.eq_ignore_ascii_case(host));
        known.then(|| origin.to_owned())
    }

    /// Checks that the request uses a known host name and does not come from another site.
    pub(super) fn known(&self) -> Result<(), Refusal> {
        // The UI of another node may only read.
        let reads = self.asked.method != "POST" && self.origin().is_some();
        let asked = Asked { origin: self.asked.origin.filter(|_| !reads), ..*self.asked };
        match asked.foreign(&self.port.names) {
            Some((status, why)) => Err(Refusal::new(status, why, "")),
            None => Ok(()),
        }
    }

    /// Checks a CORS preflight request.
    pub(super) fn preflight(&self) -> Result<(), Refusal> {
        self.known()
    }

    /// Returns the bearer token, if any. Fails if it was sent over a connection that is not
    /// private.
    fn key(&self) -> Result<Option<&str>, Refusal> {
        let Some(shown) = self.asked.key else { return Ok(None) };
        let key = shown.strip_prefix("Bearer ").map(str::trim).filter(|key| !key.is_empty());
        let key = key.ok_or_else(|| {
            Refusal::new(401, "no key was shown", "send `authorization: Bearer KEY`")
        })?;
        if !is_private(self.desk, self.caller) {
            let todo = "ask over HTTPS, or on the machine of the node; and replace this key, since \
                        everybody on the way could read it: `hactl access remove`, `hactl access add`";
            return Err(Refusal::new(403, "a key is taken over encrypted connections only", todo));
        }
        Ok(Some(key))
    }

    /// Returns the name and role of the token's holder.
    pub(super) fn holds(&self) -> Result<(String, Role), Refusal> {
        self.known()?;
        let todo = "sign in with a key of `hactl access add NAME --role operator`";
        match self.key()? {
            Some(key) => self.desk.holder(key).map_err(|why| Refusal::new(401, why, todo)),
            None => Err(Refusal::new(401, "this takes a key", todo)),
        }
    }

    /// Authorizes a read. Returns the caller's name and role if it sent a token.
    pub(super) fn reads(&self) -> Result<Option<(String, Role)>, Refusal> {
        self.known()?;
        match self.asked.key.is_some() || self.desk.is_closed() {
            true => self.holds().map(Some),
            false => Ok(None),
        }
    }

    /// Authorizes an action and returns the caller's token. The role is checked where the action is
    /// performed.
    pub(super) fn acts(&self) -> Result<String, Refusal> {
        self.holds()?;
        let origin = self.asked.origin.and_then(|origin| origin.split_once("://"));
        let own = origin.zip(self.asked.host).is_some_and(|((_, at), host)| {
            at.eq_ignore_ascii_case(host) && !host_of(host).is_empty()
        });
        if !own {
            let todo =
                "open the page of this node itself; programs use `hactl`, or the API over gRPC";
            return Err(Refusal::new(403, "only the page of this node acts here", todo));
        }
        Ok(self.key()?.unwrap_or_default().to_owned())
    }
}
