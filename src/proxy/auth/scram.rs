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
use subtle::ConstantTimeEq as _;

/// SASL mechanism name.
pub(crate) const MECHANISM: &str = "SCRAM-SHA-256";
/// SASL mechanism name with channel binding.
pub(crate) const MECHANISM_PLUS: &str = "SCRAM-SHA-256-PLUS";
/// Channel binding type: the hash of the server certificate (RFC 5929, section 4).
const CHANNEL_BINDING_FLAG: &str = "p=tls-server-end-point";
/// Maximum iteration count when deriving keys from a password. A server could otherwise demand
/// hours of work.
const ITERATIONS_MAX: u32 = 1_000_000;

/// PostgreSQL's SCRAM defaults, which the mock exchange for a role without a password imitates.
const DEFAULT_ITERATIONS: u32 = 4096;
const SALT_BYTES: usize = 16;

type Hash = [u8; 32];

/// A SCRAM message is malformed, or its proof is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ScramError;

fn hmac_sha256(key: &[u8], parts: &[&[u8]]) -> Hash {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
    parts.iter().for_each(|part| mac.update(part));
    mac.finalize().into_bytes().into()
}

fn xor(a: Hash, b: &[u8]) -> Hash {
    std::array::from_fn(|i| a[i] ^ b.get(i).copied().unwrap_or_default())
}

/// Generates a random nonce in Base64.
fn nonce() -> Result<String, ScramError> {
    let mut bytes = [0; 18];
    getrandom::fill(&mut bytes).map_err(|_| ScramError)?;
    Ok(BASE64.encode(bytes))
}

/// Returns the value of the next attribute, which must be `name`, as in `r=...`.
fn attribute<'a>(
    parts: &mut impl Iterator<Item = &'a str>,
    name: &str,
) -> Result<&'a str, ScramError> {
    parts.next().and_then(|part| part.strip_prefix(name)?.strip_prefix('=')).ok_or(ScramError)
}

/// Builds the `c=` attribute of the client-final-message from the GS2 header and the channel
/// binding data.
fn channel_binding_attribute(binding: &str, end_point: Option<&[u8]>) -> String {
    BASE64.encode([binding.as_bytes(), b",,", end_point.unwrap_or_default()].concat())
}

/// A SCRAM verifier, as PostgreSQL stores it.
#[derive(Clone)]
pub(crate) struct ScramVerifier {
    iterations: u32,
    salt: Vec<u8>,
    stored_key: Hash,
    server_key: Hash,
}

impl PartialEq for ScramVerifier {
    fn eq(&self, other: &Self) -> bool {
        (self.iterations, &self.salt, self.stored_key)
            == (other.iterations, &other.salt, other.stored_key)
    }
}

impl Eq for ScramVerifier {}

impl fmt::Debug for ScramVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier(hidden)")
    }
}

impl ScramVerifier {
    /// Parses the `pg_authid` format: `SCRAM-SHA-256$<iterations>:<salt>$<StoredKey>:<ServerKey>`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (head, keys) = text.strip_prefix(MECHANISM)?.strip_prefix('$')?.split_once('$')?;
        let ((iterations, salt), (stored, server)) = (head.split_once(':')?, keys.split_once(':')?);
        let key = |text| BASE64.decode(text).ok()?.try_into().ok();
        Some(Self {
            iterations: iterations.parse().ok()?,
            salt: BASE64.decode(salt).ok()?,
            stored_key: key(stored)?,
            server_key: key(server)?,
        })
    }

    /// Returns a mock SCRAM verifier that accepts no password, so that a login as a role without a
    /// password fails like one with a wrong password. The salt is copied from PostgreSQL's own mock
    /// exchange if `server` is given, and is otherwise stable for each user name.
    pub(crate) fn mock(user: &[u8], server: Option<&ServerFirst>) -> Self {
        static SECRET: LazyLock<String> = LazyLock::new(|| nonce().unwrap_or_default());
        let (iterations, salt) = match server {
            Some(first) => (first.iterations, first.salt.clone()),
            None => {
                (DEFAULT_ITERATIONS, hmac_sha256(SECRET.as_bytes(), &[user])[..SALT_BYTES].to_vec())
            }
        };
        // No preimage of this stored key is known.
        Self { iterations, salt, stored_key: [0; 32], server_key: [0; 32] }
    }

    /// Whether these SCRAM keys match this verifier, so that a login with them succeeds.
    pub(crate) fn accepts(&self, keys: &ScramKeys) -> bool {
        Sha256::digest(keys.client_key)[..].ct_eq(&self.stored_key).into()
    }

    /// Returns the keys of a client whose exchange with a server was relayed, given its two messages
    /// and the server's first.
    pub(crate) fn keys_from_exchange(
        &self,
        [client_first, server_first, client_final]: [&str; 3],
    ) -> Result<ScramKeys, ScramError> {
        let bare = client_first.splitn(3, ',').nth(2).ok_or(ScramError)?;
        let (without_proof, proof) = client_final.rsplit_once(",p=").ok_or(ScramError)?;
        self.keys_from_proof(&format!("{bare},{server_first},{without_proof}"), proof)
    }

    fn keys_from_proof(&self, auth_message: &str, proof: &str) -> Result<ScramKeys, ScramError> {
        let proof = BASE64.decode(proof).ok().filter(|p| p.len() == 32).ok_or(ScramError)?;
        let keys = ScramKeys {
            client_key: xor(hmac_sha256(&self.stored_key, &[auth_message.as_bytes()]), &proof),
            server_key: self.server_key,
            iterations: self.iterations,
            salt: self.salt.as_slice().into(),
        };
        self.accepts(&keys).then_some(keys).ok_or(ScramError)
    }

    /// Checks whether a server-first-message has this verifier's salt and iteration count.
    pub(crate) fn matches_salt(&self, first: &ServerFirst) -> bool {
        self.salt == first.salt && self.iterations == first.iterations
    }
}

/// The SCRAM keys that suffice to log in.
#[derive(Clone)]
pub(crate) struct ScramKeys {
    client_key: Hash,
    server_key: Hash,
    iterations: u32,
    salt: Arc<[u8]>,
}

impl PartialEq for ScramKeys {
    fn eq(&self, other: &Self) -> bool {
        self.client_key[..].ct_eq(&other.client_key).into()
    }
}

impl Eq for ScramKeys {}

impl fmt::Debug for ScramKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keys(hidden)")
    }
}

impl ScramKeys {
    /// Derives the keys from a password, with the salt and iteration count in `first`.
    pub(crate) fn from_password(password: &[u8], first: &ServerFirst) -> Result<Self, ScramError> {
        // As in PostgreSQL, a password that SASLprep cannot normalize is used as bytes.
        let text = std::str::from_utf8(password).ok();
        let prepared = text.and_then(|text| stringprep::saslprep(text).ok());
        let password =
            prepared.as_deref().filter(|p| !p.is_empty()).map_or(password, str::as_bytes);
        if !(1..=ITERATIONS_MAX).contains(&first.iterations) {
            return Err(ScramError);
        }
        let mut last = hmac_sha256(password, &[&first.salt, &1u32.to_be_bytes()]);
        let mut salted = last;
        for _ in 1..first.iterations {
            last = hmac_sha256(password, &[&last]);
            salted = xor(salted, &last);
        }
        let key = |name: &[u8]| hmac_sha256(&salted, &[name]);
        Ok(Self {
            client_key: key(b"Client Key"),
            server_key: key(b"Server Key"),
            iterations: first.iterations,
            salt: first.salt.as_slice().into(),
        })
    }

    /// Whether these SCRAM keys were derived with the salt in a server-first-message.
    pub(crate) fn matches_salt(&self, first: &ServerFirst) -> bool {
        *self.salt == *first.salt && self.iterations == first.iterations
    }
}

/// Server side of a SCRAM exchange, which authenticates a client.
#[derive(Debug)]
pub(crate) struct ScramServer {
    verifier: ScramVerifier,
    /// The `c=` attribute that the client must send in its final message.
    channel_binding: String,
    nonce: String,
    auth_message: String,
}

impl ScramServer {
    /// Handles the client-first-message and returns the server-first-message. `end_point` is set if
    /// the client chose channel binding.
    pub(crate) fn start(
        verifier: ScramVerifier,
        first: &str,
        end_point: Option<&[u8]>,
    ) -> Result<(Self, String), ScramError> {
        let mut parts = first.splitn(3, ',');
        let (binding, name) = (parts.next().ok_or(ScramError)?, parts.next().ok_or(ScramError)?);
        let bare = parts.next().ok_or(ScramError)?;
        let fits = match end_point {
            Some(_) => binding == CHANNEL_BINDING_FLAG,
            None => matches!(binding, "n" | "y"),
        };
        if !fits || !name.is_empty() {
            return Err(ScramError);
        }
        let mut attributes = bare.split(',');
        // PostgreSQL takes the user name from the startup message and ignores this one.
        attribute(&mut attributes, "n")?;
        let client_nonce = attribute(&mut attributes, "r")?;
        if client_nonce.is_empty() {
            return Err(ScramError);
        }
        let nonce = format!("{client_nonce}{}", self::nonce()?);
        let salt = BASE64.encode(&verifier.salt);
        let response = format!("r={nonce},s={salt},i={}", verifier.iterations);
        let header = channel_binding_attribute(binding, end_point);
        let auth_message = format!("{bare},{response}");
        Ok((Self { verifier, channel_binding: header, nonce, auth_message }, response))
    }

    /// Verifies the client's proof. Returns the server-final-message and the keys for logging in on
    /// the client's behalf.
    pub(crate) fn verify_proof(self, last: &str) -> Result<(String, ScramKeys), ScramError> {
        let (without_proof, proof) = last.rsplit_once(",p=").ok_or(ScramError)?;
        let mut attributes = without_proof.split(',');
        if attribute(&mut attributes, "c")? != self.channel_binding
            || attribute(&mut attributes, "r")? != self.nonce
        {
            return Err(ScramError);
        }
        let auth_message = format!("{},{without_proof}", self.auth_message);
        let keys = self.verifier.keys_from_proof(&auth_message, proof)?;
        let signature = hmac_sha256(&keys.server_key, &[auth_message.as_bytes()]);
        Ok((format!("v={}", BASE64.encode(signature)), keys))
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
    /// Whether the server's SCRAM challenge is a mock one, which only pretends that `user` has a
    /// password. PostgreSQL derives the salt of such an exchange from the name and a nonce in
    /// `pg_control`, which all members share. The nonce's offset varies by version.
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
pub(crate) struct ScramClient {
    channel_binding: String,
    nonce: String,
}

/// The expected server-final-message, which proves that the server knows the verifier.
#[derive(Debug)]
pub(crate) struct ServerSignature {
    expected: String,
}

impl ScramClient {
    /// Returns the client-first-message. With `end_point`, the exchange uses channel binding.
    pub(crate) fn start(end_point: Option<&[u8]>) -> Result<(Self, String), ScramError> {
        let nonce = nonce()?;
        let binding = if end_point.is_some() { CHANNEL_BINDING_FLAG } else { "n" };
        let first = format!("{binding},,n=,r={nonce}");
        Ok((Self { channel_binding: channel_binding_attribute(binding, end_point), nonce }, first))
    }

    /// Parses the server-first-message.
    pub(crate) fn parse_server_first(&self, first: &str) -> Result<ServerFirst, ScramError> {
        let mut attributes = first.split(',');
        let nonce = attribute(&mut attributes, "r")?;
        let salt = attribute(&mut attributes, "s")?;
        let iterations = attribute(&mut attributes, "i")?;
        if !nonce.starts_with(&self.nonce) || nonce.len() == self.nonce.len() {
            return Err(ScramError);
        }
        Ok(ServerFirst {
            text: first.to_owned(),
            nonce: nonce.to_owned(),
            salt: BASE64.decode(salt).map_err(|_| ScramError)?,
            iterations: iterations.parse().map_err(|_| ScramError)?,
        })
    }

    /// Returns the expected server signature and the client-final-message.
    pub(crate) fn prove(self, keys: &ScramKeys, first: &ServerFirst) -> (ServerSignature, String) {
        let without_proof = format!("c={},r={}", self.channel_binding, first.nonce);
        let auth_message = format!("n=,r={},{},{without_proof}", self.nonce, first.text);
        let stored_key: Hash = Sha256::digest(keys.client_key).into();
        let proof = xor(keys.client_key, &hmac_sha256(&stored_key, &[auth_message.as_bytes()]));
        let signature = hmac_sha256(&keys.server_key, &[auth_message.as_bytes()]);
        let expected = ServerSignature { expected: format!("v={}", BASE64.encode(signature)) };
        (expected, format!("{without_proof},p={}", BASE64.encode(proof)))
    }
}

impl ServerSignature {
    /// Checks whether a SCRAM server-final-message contains the expected server signature.
    pub(crate) fn matches(&self, last: &str) -> bool {
        last.as_bytes().ct_eq(self.expected.as_bytes()).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verifier(password: &str, salt: &[u8], iterations: u32) -> (ScramVerifier, ScramKeys) {
        let first = ServerFirst {
            text: String::new(),
            nonce: String::new(),
            salt: salt.to_vec(),
            iterations,
        };
        let keys = ScramKeys::from_password(password.as_bytes(), &first).unwrap();
        let stored_key = Sha256::digest(keys.client_key).into();
        let verifier = ScramVerifier {
            iterations,
            salt: salt.to_vec(),
            stored_key,
            server_key: keys.server_key,
        };
        (verifier, keys)
    }

    /// The example of RFC 7677, section 3.
    #[test]
    fn matches_rfc_7677_example() {
        let server_first = "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
        let (header, nonce) = ("biws".to_owned(), "rOprNGfwEbeRWgbNEkqO".to_owned());
        let client = ScramClient { channel_binding: header, nonce };
        let first = client.parse_server_first(server_first).unwrap();
        let keys = ScramKeys::from_password(b"pencil", &first).unwrap();
        let without_proof = format!("c=biws,r={}", first.nonce);
        let auth_message = format!("n=user,r={},{server_first},{without_proof}", client.nonce);
        let stored_key: Hash = Sha256::digest(keys.client_key).into();
        let proof = xor(keys.client_key, &hmac_sha256(&stored_key, &[auth_message.as_bytes()]));
        assert_eq!(BASE64.encode(proof), "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        let signature = hmac_sha256(&keys.server_key, &[auth_message.as_bytes()]);
        assert_eq!(BASE64.encode(signature), "6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    }

    #[test]
    fn verified_proof_yields_reusable_keys() {
        let (stored, keys) = verifier("secret", b"some salt", 10);
        for end_point in [None, Some(&b"a digest"[..])] {
            let (client, first) = ScramClient::start(end_point).unwrap();
            let (server, challenge) =
                ScramServer::start(stored.clone(), &first, end_point).unwrap();
            let parsed = client.parse_server_first(&challenge).unwrap();
            assert!(stored.matches_salt(&parsed));
            let (expected, proof) = client.prove(&keys, &parsed);
            let (response, found) = server.verify_proof(&proof).unwrap();
            assert!(expected.matches(&response) && found == keys);
        }
    }

    /// Tests that SCRAM channel binding fails when a man in the middle makes the two sides see
    /// different certificates.
    #[test]
    fn channel_binding_rejects_other_certificate() {
        let (stored, keys) = verifier("secret", b"some salt", 10);
        let (client, first) = ScramClient::start(Some(b"theirs")).unwrap();
        assert!(ScramServer::start(stored.clone(), &first, None).is_err());
        let (server, challenge) =
            ScramServer::start(stored.clone(), &first, Some(b"ours")).unwrap();
        let parsed = client.parse_server_first(&challenge).unwrap();
        assert_eq!(server.verify_proof(&client.prove(&keys, &parsed).1).unwrap_err(), ScramError);
        // A client that chose the channel binding mechanism must use binding.
        assert!(ScramServer::start(stored, "n,,n=,r=a", Some(b"ours")).is_err());
    }

    #[test]
    fn wrong_password_is_rejected() {
        let (stored, _) = verifier("secret", b"some salt", 10);
        let (_, others) = verifier("Secret", b"some salt", 10);
        let (client, first) = ScramClient::start(None).unwrap();
        let (server, challenge) = ScramServer::start(stored, &first, None).unwrap();
        let parsed = client.parse_server_first(&challenge).unwrap();
        let (_, proof) = client.prove(&others, &parsed);
        assert_eq!(server.verify_proof(&proof).unwrap_err(), ScramError);
    }

    #[test]
    fn malformed_messages_are_rejected() {
        let (stored, _) = verifier("secret", b"some salt", 10);
        for first in
            ["", "n,,", "n,,n=", "n,,n=,r=", "p=tls-unique,,n=,r=a", "n,a=x,n=,r=a", "x,,n=,r=a"]
        {
            assert!(ScramServer::start(stored.clone(), first, None).is_err(), "{first}");
        }
        for last in ["", "c=biws,r=a", "c=biws,r=a,p=", "c=eSws,r=a,p=AAAA", "p=,p=,p="] {
            let (server, _) = ScramServer::start(stored.clone(), "n,,n=,r=a", None).unwrap();
            assert!(server.verify_proof(last).is_err(), "{last}");
        }
        assert!(
            ScramVerifier::parse("md5abc").is_none()
                && ScramVerifier::parse("SCRAM-SHA-256$1:a").is_none()
        );
        let text = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";
        assert_eq!(ScramVerifier::parse(text).unwrap().iterations, 4096);
        let (client, _) = ScramClient::start(None).unwrap();
        assert!(client.parse_server_first("r=another,s=AAAA,i=1").is_err());
    }
}
