//! Server and client sides of SCRAM-SHA-256 (RFC 5802 and 7677), without knowledge of the password.
//!
//! The proxy authenticates a client against the verifier that PostgreSQL stores. The client's proof
//! reveals its ClientKey, which is enough to log in on its behalf at any member, because all
//! members have the same verifiers.

use std::fmt;
use std::sync::{Arc, LazyLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::{Digest as _, Sha256};

use crate::credentials::{CheckedBy, CredentialRegistry, RoleCredentials, RoleId};

/// SASL mechanism name.
pub(crate) const NAME: &str = "SCRAM-SHA-256";
/// SASL mechanism name with channel binding.
pub(crate) const BOUND_NAME: &str = "SCRAM-SHA-256-PLUS";
/// Channel binding type: the hash of the server certificate (RFC 5929, section 4).
const BOUND: &str = "p=tls-server-end-point";
/// Maximum iteration count when deriving keys from a password. A server could otherwise demand
/// hours of work.
const ITERATIONS_MAX: u32 = 1_000_000;

/// PostgreSQL's defaults, which a mock exchange imitates.
const DEFAULT_ITERATIONS: u32 = 4096;
const SALT_BYTES: usize = 16;

type Hash = [u8; 32];

/// A SCRAM message is malformed, or its proof is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Wrong;

fn sign(key: &[u8], parts: &[&[u8]]) -> Hash {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("a key of any length will do");
    parts.iter().for_each(|part| mac.update(part));
    mac.finalize().into_bytes().into()
}

fn xor(a: Hash, b: &[u8]) -> Hash {
    std::array::from_fn(|i| a[i] ^ b.get(i).copied().unwrap_or_default())
}

/// Compares in constant time.
pub(crate) fn same(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0, |all, (a, b)| all | (a ^ b)) == 0
}

/// Generates a random nonce in Base64.
fn nonce() -> Result<String, Wrong> {
    let mut bytes = [0; 18];
    getrandom::fill(&mut bytes).map_err(|_| Wrong)?;
    Ok(BASE64.encode(bytes))
}

/// Returns the value of the next attribute, which must be `name`, as in `r=...`.
fn attribute<'a>(parts: &mut impl Iterator<Item = &'a str>, name: &str) -> Result<&'a str, Wrong> {
    parts.next().and_then(|part| part.strip_prefix(name)?.strip_prefix('=')).ok_or(Wrong)
}

/// Builds the `c=` attribute of the client-final-message from the GS2 header and the channel
/// binding data.
fn header(bound: &str, end_point: Option<&[u8]>) -> String {
    BASE64.encode([bound.as_bytes(), b",,", end_point.unwrap_or_default()].concat())
}

/// A SCRAM verifier, as PostgreSQL stores it.
#[derive(Clone)]
pub(crate) struct Verifier {
    iterations: u32,
    salt: Vec<u8>,
    stored_key: Hash,
    server_key: Hash,
    /// The verifier's role, and the registry that records keys proven against it.
    pub(crate) role: Option<(RoleId, Arc<CredentialRegistry>)>,
}

impl PartialEq for Verifier {
    fn eq(&self, other: &Self) -> bool {
        (self.iterations, &self.salt, self.stored_key)
            == (other.iterations, &other.salt, other.stored_key)
    }
}

impl Eq for Verifier {}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier(hidden)")
    }
}

impl Verifier {
    /// Parses the `pg_authid` format: `SCRAM-SHA-256$<iterations>:<salt>$<StoredKey>:<ServerKey>`.
    pub(crate) fn read(text: &str) -> Option<Self> {
        let (head, keys) = text.strip_prefix(NAME)?.strip_prefix('$')?.split_once('$')?;
        let ((iterations, salt), (stored, server)) = (head.split_once(':')?, keys.split_once(':')?);
        let key = |text| BASE64.decode(text).ok()?.try_into().ok();
        Some(Self {
            iterations: iterations.parse().ok()?,
            salt: BASE64.decode(salt).ok()?,
            stored_key: key(stored)?,
            server_key: key(server)?,
            role: None,
        })
    }

    /// A verifier that accepts no password, so that a role without one fails like any other. It repeats the salt of a
    /// server's mock exchange, or else has one that is stable for the user.
    pub(crate) fn mock(user: &[u8], server: Option<&ServerFirst>) -> Self {
        static SECRET: LazyLock<String> = LazyLock::new(|| nonce().unwrap_or_default());
        let (iterations, salt) = match server {
            Some(first) => (first.iterations, first.salt.clone()),
            None => (DEFAULT_ITERATIONS, sign(SECRET.as_bytes(), &[user])[..SALT_BYTES].to_vec()),
        };
        // No preimage of this stored key is known.
        Self { iterations, salt, stored_key: [0; 32], server_key: [0; 32], role: None }
    }

    /// Whether a login with these keys succeeds.
    pub(crate) fn accepts(&self, keys: &Keys) -> bool {
        same(&Sha256::digest(keys.client_key), &self.stored_key)
    }

    /// Checks whether a server-first-message has this verifier's salt and iteration count.
    pub(crate) fn is_of(&self, first: &ServerFirst) -> bool {
        self.salt == first.salt && self.iterations == first.iterations
    }
}

/// The SCRAM keys that suffice to log in.
#[derive(Clone)]
pub(crate) struct Keys {
    client_key: Hash,
    server_key: Hash,
    iterations: u32,
    salt: Arc<[u8]>,
    /// State shared by sessions of the same role; `None` until the role is identified.
    pub(crate) role: Option<Arc<RoleCredentials>>,
}

impl PartialEq for Keys {
    fn eq(&self, other: &Self) -> bool {
        same(&self.client_key, &other.client_key)
    }
}

impl Eq for Keys {}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keys(hidden)")
    }
}

impl Keys {
    /// Derives the keys from a password, with the salt and iteration count in `first`.
    pub(crate) fn of_password(password: &[u8], first: &ServerFirst) -> Result<Self, Wrong> {
        // As in PostgreSQL, a password that SASLprep cannot normalize is used as bytes.
        let text = std::str::from_utf8(password).ok();
        let prepared = text.and_then(|text| stringprep::saslprep(text).ok());
        let password =
            prepared.as_deref().filter(|p| !p.is_empty()).map_or(password, str::as_bytes);
        if !(1..=ITERATIONS_MAX).contains(&first.iterations) {
            return Err(Wrong);
        }
        let mut last = sign(password, &[&first.salt, &1u32.to_be_bytes()]);
        let mut salted = last;
        for _ in 1..first.iterations {
            last = sign(password, &[&last]);
            salted = xor(salted, &last);
        }
        let key = |name: &[u8]| sign(&salted, &[name]);
        Ok(Self {
            client_key: key(b"Client Key"),
            server_key: key(b"Server Key"),
            iterations: first.iterations,
            salt: first.salt.as_slice().into(),
            role: None,
        })
    }

    /// Whether they were derived with the salt that a server has sent.
    pub(crate) fn fit(&self, first: &ServerFirst) -> bool {
        *self.salt == *first.salt && self.iterations == first.iterations
    }
}

/// Server side of a SCRAM exchange, which authenticates a client.
#[derive(Debug)]
pub(crate) struct Door {
    verifier: Verifier,
    /// The `c=` attribute that the client must send in its final message.
    header: String,
    nonce: String,
    said: String,
}

impl Door {
    /// Handles the client-first-message and returns the server-first-message. `end_point` is set if
    /// the client chose channel binding.
    pub(crate) fn open(
        verifier: Verifier,
        first: &str,
        end_point: Option<&[u8]>,
    ) -> Result<(Self, String), Wrong> {
        let mut parts = first.splitn(3, ',');
        let (binding, name) = (parts.next().ok_or(Wrong)?, parts.next().ok_or(Wrong)?);
        let bare = parts.next().ok_or(Wrong)?;
        let fits = match end_point {
            Some(_) => binding == BOUND,
            None => matches!(binding, "n" | "y"),
        };
        if !fits || !name.is_empty() {
            return Err(Wrong);
        }
        let mut attributes = bare.split(',');
        // PostgreSQL takes the user name from the startup message and ignores this one.
        attribute(&mut attributes, "n")?;
        let theirs = attribute(&mut attributes, "r")?;
        if theirs.is_empty() {
            return Err(Wrong);
        }
        let nonce = format!("{theirs}{}", self::nonce()?);
        let salt = BASE64.encode(&verifier.salt);
        let answer = format!("r={nonce},s={salt},i={}", verifier.iterations);
        let header = header(binding, end_point);
        let said = format!("{bare},{answer}");
        Ok((Self { verifier, header, nonce, said }, answer))
    }

    /// Verifies the client's proof. Returns the server-final-message and the keys for logging in on
    /// the client's behalf.
    pub(crate) fn judge(self, last: &str) -> Result<(String, Keys), Wrong> {
        let (without, proof) = last.rsplit_once(",p=").ok_or(Wrong)?;
        let mut attributes = without.split(',');
        if attribute(&mut attributes, "c")? != self.header
            || attribute(&mut attributes, "r")? != self.nonce
        {
            return Err(Wrong);
        }
        let proof = BASE64.decode(proof).ok().filter(|p| p.len() == 32).ok_or(Wrong)?;
        let Verifier { stored_key, server_key, iterations, salt, role } = self.verifier;
        let said = format!("{},{without}", self.said);
        let client_key = xor(sign(&stored_key, &[said.as_bytes()]), &proof);
        if !same(&Sha256::digest(client_key), &stored_key) {
            return Err(Wrong);
        }
        let answer = format!("v={}", BASE64.encode(sign(&server_key, &[said.as_bytes()])));
        let keys = Keys { client_key, server_key, iterations, salt: salt.into(), role: None };
        Ok(match role {
            Some((id, registry)) => (answer, registry.register(&id, keys, CheckedBy::LocalMember)),
            None => (answer, keys),
        })
    }
}

/// A parsed server-first-message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServerFirst {
    text: String,
    nonce: String,
    salt: Vec<u8>,
    iterations: u32,
}

impl ServerFirst {
    /// Whether the server only pretends that `user` has a password. PostgreSQL derives the salt of such an exchange
    /// from the name and a nonce in `pg_control`, which all members share. Its offset varies by version.
    pub(crate) fn is_mock(&self, user: &[u8], control_file: &[u8]) -> bool {
        const NONCE_BYTES: usize = 32;
        control_file.windows(NONCE_BYTES).any(|nonce| {
            Sha256::new().chain_update(user).chain_update(nonce).finalize()[..SALT_BYTES]
                == self.salt
        })
    }
}

/// Client side of a SCRAM exchange, which logs the proxy in at a server.
#[derive(Debug)]
pub(crate) struct Guest {
    header: String,
    nonce: String,
}

/// The expected server-final-message, which proves that the server knows the verifier.
#[derive(Debug)]
pub(crate) struct Host {
    expected: String,
}

impl Guest {
    /// Returns the client-first-message. With `end_point`, the exchange uses channel binding.
    pub(crate) fn knock(end_point: Option<&[u8]>) -> Result<(Self, String), Wrong> {
        let nonce = nonce()?;
        let binding = if end_point.is_some() { BOUND } else { "n" };
        let first = format!("{binding},,n=,r={nonce}");
        Ok((Self { header: header(binding, end_point), nonce }, first))
    }

    /// Parses the server-first-message.
    pub(crate) fn hear(&self, first: &str) -> Result<ServerFirst, Wrong> {
        let mut attributes = first.split(',');
        let nonce = attribute(&mut attributes, "r")?;
        let salt = attribute(&mut attributes, "s")?;
        let iterations = attribute(&mut attributes, "i")?;
        if !nonce.starts_with(&self.nonce) || nonce.len() == self.nonce.len() {
            return Err(Wrong);
        }
        Ok(ServerFirst {
            text: first.to_owned(),
            nonce: nonce.to_owned(),
            salt: BASE64.decode(salt).map_err(|_| Wrong)?,
            iterations: iterations.parse().map_err(|_| Wrong)?,
        })
    }

    /// Returns the expected server signature and the client-final-message.
    pub(crate) fn prove(self, keys: &Keys, first: &ServerFirst) -> (Host, String) {
        let without = format!("c={},r={}", self.header, first.nonce);
        let said = format!("n=,r={},{},{without}", self.nonce, first.text);
        let stored_key: Hash = Sha256::digest(keys.client_key).into();
        let proof = xor(keys.client_key, &sign(&stored_key, &[said.as_bytes()]));
        let signature = sign(&keys.server_key, &[said.as_bytes()]);
        let host = Host { expected: format!("v={}", BASE64.encode(signature)) };
        (host, format!("{without},p={}", BASE64.encode(proof)))
    }
}

impl Host {
    /// Checks the server-final-message.
    pub(crate) fn is_known(&self, last: &str) -> bool {
        last == self.expected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verifier(password: &str, salt: &[u8], iterations: u32) -> (Verifier, Keys) {
        let first = ServerFirst {
            text: String::new(),
            nonce: String::new(),
            salt: salt.to_vec(),
            iterations,
        };
        let keys = Keys::of_password(password.as_bytes(), &first).unwrap();
        let stored_key = Sha256::digest(keys.client_key).into();
        let verifier = Verifier {
            iterations,
            salt: salt.to_vec(),
            stored_key,
            server_key: keys.server_key,
            role: None,
        };
        (verifier, keys)
    }

    /// The example of RFC 7677, section 3.
    #[test]
    fn the_example_of_the_standard_is_computed() {
        let server_first = "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
        let (header, nonce) = ("biws".to_owned(), "rOprNGfwEbeRWgbNEkqO".to_owned());
        let guest = Guest { header, nonce };
        let first = guest.hear(server_first).unwrap();
        let keys = Keys::of_password(b"pencil", &first).unwrap();
        let without = format!("c=biws,r={}", first.nonce);
        let said = format!("n=user,r={},{server_first},{without}", guest.nonce);
        let stored_key: Hash = Sha256::digest(keys.client_key).into();
        let proof = xor(keys.client_key, &sign(&stored_key, &[said.as_bytes()]));
        assert_eq!(BASE64.encode(proof), "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        let signature = sign(&keys.server_key, &[said.as_bytes()]);
        assert_eq!(BASE64.encode(signature), "6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    }

    #[test]
    fn who_is_let_in_can_be_logged_in_elsewhere() {
        let (known, keys) = verifier("secret", b"some salt", 10);
        for end_point in [None, Some(&b"a digest"[..])] {
            let (guest, first) = Guest::knock(end_point).unwrap();
            let (door, asked) = Door::open(known.clone(), &first, end_point).unwrap();
            let heard = guest.hear(&asked).unwrap();
            assert!(known.is_of(&heard));
            let (host, proof) = guest.prove(&keys, &heard);
            let (answer, found) = door.judge(&proof).unwrap();
            assert!(host.is_known(&answer) && found == keys);
        }
    }

    /// A man in the middle makes the two sides see different certificates.
    #[test]
    fn a_bound_login_holds_for_one_connection_alone() {
        let (known, keys) = verifier("secret", b"some salt", 10);
        let (guest, first) = Guest::knock(Some(b"theirs")).unwrap();
        assert!(Door::open(known.clone(), &first, None).is_err());
        let (door, asked) = Door::open(known.clone(), &first, Some(b"ours")).unwrap();
        let heard = guest.hear(&asked).unwrap();
        assert_eq!(door.judge(&guest.prove(&keys, &heard).1).unwrap_err(), Wrong);
        // A client that chose the channel binding mechanism must use binding.
        assert!(Door::open(known, "n,,n=,r=a", Some(b"ours")).is_err());
    }

    #[test]
    fn who_has_another_password_is_not() {
        let (known, _) = verifier("secret", b"some salt", 10);
        let (_, others) = verifier("Secret", b"some salt", 10);
        let (guest, first) = Guest::knock(None).unwrap();
        let (door, asked) = Door::open(known, &first, None).unwrap();
        let heard = guest.hear(&asked).unwrap();
        let (_, proof) = guest.prove(&others, &heard);
        assert_eq!(door.judge(&proof).unwrap_err(), Wrong);
    }

    #[test]
    fn what_is_no_exchange_is_refused() {
        let (known, _) = verifier("secret", b"some salt", 10);
        for first in
            ["", "n,,", "n,,n=", "n,,n=,r=", "p=tls-unique,,n=,r=a", "n,a=x,n=,r=a", "x,,n=,r=a"]
        {
            assert!(Door::open(known.clone(), first, None).is_err(), "{first}");
        }
        for last in ["", "c=biws,r=a", "c=biws,r=a,p=", "c=eSws,r=a,p=AAAA", "p=,p=,p="] {
            let (door, _) = Door::open(known.clone(), "n,,n=,r=a", None).unwrap();
            assert!(door.judge(last).is_err(), "{last}");
        }
        assert!(
            Verifier::read("md5abc").is_none() && Verifier::read("SCRAM-SHA-256$1:a").is_none()
        );
        let text = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";
        assert_eq!(Verifier::read(text).unwrap().iterations, 4096);
        let (guest, _) = Guest::knock(None).unwrap();
        assert!(guest.hear("r=another,s=AAAA,i=1").is_err());
    }
}
