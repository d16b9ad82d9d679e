//! Static credentials: a secret alone, or one profile of a file in the format of
//! `~/.aws/credentials`.

use super::{OpenError, RepositoryConfig};

#[derive(Default)]
pub(super) struct StaticCredentials {
    pub account: Option<String>,
    pub secret: String,
    pub token: Option<String>,
}

/// One `[section]` of a credentials file. Entries before the first header belong to `default`.
struct Profile<'a> {
    name: &'a str,
    entries: Vec<(&'a str, &'a str)>,
}

impl Profile<'_> {
    fn get(&self, key: &str) -> Option<String> {
        let entry = self.entries.iter().find(|(name, _)| name.eq_ignore_ascii_case(key));
        entry.map(|(_, value)| (*value).to_owned())
    }
}

/// Parses a credentials file and returns the profiles that contain a secret key.
fn profiles(text: &str) -> Vec<Profile<'_>> {
    let mut profiles = vec![Profile { name: "default", entries: Vec::new() }];
    for line in text.lines().map(str::trim) {
        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            // `~/.aws/config` writes `[profile NAME]`.
            let name = name.strip_prefix("profile ").unwrap_or(name).trim();
            profiles.push(Profile { name, entries: Vec::new() });
        } else if let (Some((key, value)), Some(last)) = (line.split_once('='), profiles.last_mut())
        {
            last.entries.push((key.trim(), value.trim()));
        }
    }
    profiles.retain(|profile| profile.get("aws_secret_access_key").is_some());
    profiles
}

impl StaticCredentials {
    /// Builds the credentials from the settings and the content of their `secret_file`.
    pub fn new(config: &RepositoryConfig, file: Option<&str>) -> Result<Self, OpenError> {
        let account = config.account.clone();
        let Some(text) = file else {
            return Ok(Self {
                account,
                secret: config.secret.clone().unwrap_or_default(),
                token: None,
            });
        };
        let profiles = profiles(text);
        let named = |name: &str| profiles.iter().find(|profile| profile.name == name);
        let profile = match &config.profile {
            Some(name) => Some(named(name).ok_or_else(|| OpenError::NoProfile(name.clone()))?),
            None => named("default").or(profiles.first()),
        };
        Ok(match profile {
            Some(profile) => Self {
                account: profile.get("aws_access_key_id").or(account),
                secret: profile.get("aws_secret_access_key").unwrap_or_default(),
                token: profile.get("aws_session_token"),
            },
            None => Self { account, secret: text.trim().to_owned(), token: None },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(profile: Option<&str>, text: &str) -> Result<String, OpenError> {
        let (account, profile) = (Some("mine".to_owned()), profile.map(str::to_owned));
        let config = RepositoryConfig { account, profile, ..RepositoryConfig::default() };
        let StaticCredentials { account, secret, token } =
            StaticCredentials::new(&config, Some(text))?;
        Ok(format!("{} {secret} {}", account.unwrap(), token.as_deref().unwrap_or("-")))
    }

    #[test]
    fn a_file_holds_a_secret_or_a_profile() {
        assert_eq!(read(None, "a/b+c=\n").unwrap(), "mine a/b+c= -");
        let entries = "aws_access_key_id = id\naws_secret_access_key=s=\naws_session_token = t\n";
        for header in ["", "[default]\n", "[only]\r\n"] {
            assert_eq!(read(None, &format!("{header}{entries}")).unwrap(), "id s= t");
        }
    }

    #[test]
    fn profiles_are_never_mixed() {
        let text = "[profile other]\naws_access_key_id = o\naws_secret_access_key = os\naws_session_token = ot\n\
                    [default]\n# aws_session_token = old\naws_access_key_id = d\naws_secret_access_key = ds\n";
        assert_eq!(read(None, text).unwrap(), "d ds -");
        assert_eq!(read(Some("other"), text).unwrap(), "o os ot");
        for text in [text, "secret"] {
            assert!(matches!(read(Some("absent"), text), Err(OpenError::NoProfile(_))));
        }
    }
}
