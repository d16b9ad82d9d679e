//! The credentials of an Azure repository.

use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};

use super::{OpenError, RepositoryConfig, StaticCredentials};

/// Starts a client with exactly the source of credentials that the settings name. Options take
/// precedence over the environment variables that AKS sets.
pub(super) fn builder(
    config: &RepositoryConfig,
    credentials: StaticCredentials,
    env: impl Fn(&str) -> Option<String>,
) -> Result<MicrosoftAzureBuilder, OpenError> {
    let mut builder =
        MicrosoftAzureBuilder::new().with_account(credentials.account.unwrap_or_default());
    let env = |name: &str| env(name).filter(|value| !value.is_empty());
    match config.credentials.as_deref() {
        None if credentials.secret.contains("sig=") => {
            Ok(builder.with_config(AzureConfigKey::SasKey, credentials.secret))
        }
        None => Ok(builder.with_access_key(credentials.secret)),
        Some("workload_identity") => {
            let required = |value: Option<String>, option, variable: &'static str| {
                value.or_else(|| env(variable)).ok_or(OpenError::MissingOption { option, variable })
            };
            let authority = match (config.credentials_endpoint.clone(), env("AZURE_AUTHORITY_HOST"))
            {
                (None, Some(host)) if !host.starts_with("https://") => {
                    return Err(OpenError::AuthorityHost);
                }
                (option, host) => option.or(host),
            };
            if let Some(authority) = authority {
                builder = builder.with_authority_host(authority.trim_end_matches('/'));
            }
            let token_file = config.token_file.as_ref().map(|path| path.display().to_string());
            Ok(builder
                .with_credential_type("workload_identity")
                .with_client_id(required(config.client_id.clone(), "client_id", "AZURE_CLIENT_ID")?)
                .with_tenant_id(required(config.tenant_id.clone(), "tenant_id", "AZURE_TENANT_ID")?)
                .with_federated_token_file(required(
                    token_file,
                    "token_file",
                    "AZURE_FEDERATED_TOKEN_FILE",
                )?))
        }
        Some(_) => {
            if let Some(id) = &config.client_id {
                builder = builder.with_client_id(id);
            }
            if let Some(endpoint) = &config.credentials_endpoint {
                builder = builder.with_msi_endpoint(endpoint);
            }
            Ok(builder.with_credential_type("managed_identity"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workload_identity_is_completed_from_the_environment_or_refused() {
        let config = RepositoryConfig {
            credentials: Some("workload_identity".to_owned()),
            client_id: Some("option".to_owned()),
            ..RepositoryConfig::default()
        };
        let with =
            |env: fn(&str) -> Option<String>| builder(&config, StaticCredentials::default(), env);
        let complete = with(|name| Some(format!("https://{name}"))).unwrap();
        let value = |key| complete.get_config_value(&key).unwrap();
        assert_eq!(value(AzureConfigKey::ClientId), "option");
        assert_eq!(value(AzureConfigKey::AuthorityId), "https://AZURE_TENANT_ID");
        assert!(matches!(
            with(|_| None),
            Err(OpenError::MissingOption { option: "tenant_id", .. })
        ));
        assert!(matches!(with(|_| Some("http://a".to_owned())), Err(OpenError::AuthorityHost)));
    }
}
