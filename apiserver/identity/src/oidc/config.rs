//! The `AuthenticationConfiguration` and the `--oidc-*` flags, which are shorthand for one of its issuers.

use std::collections::BTreeSet;
use std::sync::Arc;

use http::Uri;
use jsonwebtoken::Algorithm;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Deserialize;

use super::claims::{Mapping, Rule, Rules};
use super::keys::{KeySet, Source};
use crate::config::{self, ConfigError, each, require};
use crate::expression::Expression;

const ISSUERS_MAX: usize = 64;
const ALGORITHMS: [Algorithm; 8] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
    Algorithm::ES256,
    Algorithm::ES384,
];

/// A validated issuer.
pub(super) struct Issuer {
    pub(super) keys: KeySet,
    pub(super) rules: Rules,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    jwt: Vec<Jwt>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Jwt {
    issuer: IssuerConfig,
    claim_validation_rules: Vec<RuleConfig>,
    claim_mappings: Mappings,
    user_validation_rules: Vec<RuleConfig>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct IssuerConfig {
    url: String,
    #[serde(rename = "discoveryURL")]
    discovery_url: String,
    certificate_authority: String,
    audiences: Vec<String>,
    audience_match_policy: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct RuleConfig {
    claim: String,
    required_value: String,
    expression: String,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Mappings {
    username: MappingConfig,
    groups: MappingConfig,
    uid: MappingConfig,
    extra: Vec<Extra>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct MappingConfig {
    claim: String,
    prefix: Option<String>,
    expression: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Extra {
    key: String,
    value_expression: String,
}

/// The values of kube-apiserver's `--oidc-*` flags. An empty string means unset.
#[derive(Clone, Debug, Default)]
pub struct OidcFlags {
    /// `--oidc-issuer-url`
    pub issuer_url: String,
    /// `--oidc-client-id`
    pub client_id: String,
    /// The content of `--oidc-ca-file`.
    pub ca_pem: String,
    /// `--oidc-username-claim`
    pub username_claim: String,
    /// `--oidc-username-prefix`. If unset, names other than `email` get the issuer's URL; `-` means none.
    pub username_prefix: String,
    /// `--oidc-groups-claim`
    pub groups_claim: String,
    /// `--oidc-groups-prefix`
    pub groups_prefix: String,
    /// `--oidc-required-claim`, each as `key=value`.
    pub required_claims: Vec<String>,
    /// `--oidc-signing-algs`
    pub signing_algorithms: Vec<String>,
}

impl OidcFlags {
    pub(super) fn into_issuer(self) -> Result<Arc<Issuer>, ConfigError> {
        let algorithms = each("--oidc-signing-algs", &self.signing_algorithms, |name| {
            let known = name.parse().ok().filter(|algorithm| ALGORITHMS.contains(algorithm));
            known.ok_or_else(|| ConfigError::new(format_args!("must be one of {ALGORITHMS:?}")))
        })?;
        let claim_validation_rules = each("--oidc-required-claim", &self.required_claims, |pair| {
            let (claim, value) = pair.split_once('=').ok_or_else(|| ConfigError::new("must be key=value"))?;
            Ok(RuleConfig {
                claim: claim.trim().to_owned(),
                required_value: value.trim().to_owned(),
                ..RuleConfig::default()
            })
        })?;
        let prefix = match self.username_prefix.as_str() {
            "" if self.username_claim != "email" => format!("{}#", self.issuer_url),
            "-" => String::new(),
            prefix => prefix.to_owned(),
        };
        let mapping =
            |claim, prefix| MappingConfig { claim, prefix: Some(prefix), expression: String::new() };
        let jwt = Jwt {
            issuer: IssuerConfig {
                url: self.issuer_url,
                certificate_authority: self.ca_pem,
                audiences: vec![self.client_id],
                ..IssuerConfig::default()
            },
            claim_validation_rules,
            claim_mappings: Mappings {
                username: mapping(self.username_claim, prefix),
                groups: mapping(self.groups_claim, self.groups_prefix),
                ..Mappings::default()
            },
            user_validation_rules: Vec::new(),
        };
        jwt.validate(algorithms)
    }
}

/// Validates an `AuthenticationConfiguration`.
pub(super) fn issuers(text: &str) -> Result<Vec<Arc<Issuer>>, ConfigError> {
    let Document { jwt } = config::parse(text, "AuthenticationConfiguration")?;
    require(jwt.len() <= ISSUERS_MAX, "jwt: must have at most 64 items")?;
    require(are_distinct(jwt.iter().map(|jwt| &jwt.issuer.url)), "jwt: duplicate issuer.url")?;
    each("jwt", jwt, |jwt| jwt.validate(ALGORITHMS.to_vec()))
}

fn are_distinct<'a>(mut values: impl Iterator<Item = &'a String>) -> bool {
    let mut seen = BTreeSet::new();
    values.all(|value| seen.insert(value))
}

impl Jwt {
    fn validate(self, algorithms: Vec<Algorithm>) -> Result<Arc<Issuer>, ConfigError> {
        let source = self.issuer.validate().map_err(|error| error.at("issuer"))?;
        let Mappings { username, groups, uid, extra } = &self.claim_mappings;
        let mapping = |name: &str, config: &MappingConfig, has_prefix| {
            config.validate(has_prefix).map_err(|error| error.at(format_args!("claimMappings.{name}")))
        };
        require(are_distinct(extra.iter().map(|extra| &extra.key)), "claimMappings.extra: duplicate key")?;
        let mut expressions = (self.claim_validation_rules.iter().map(|rule| &rule.expression))
            .chain(extra.iter().map(|extra| &extra.value_expression))
            .chain([&username.expression]);
        require(
            !selects_claim(&username.expression, "email")
                || expressions.any(|source| selects_claim(source, "email_verified")),
            "claimMappings.username.expression: claims.email_verified must be used in claimMappings.username.expression or \
             claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is used",
        )?;
        let rules = Rules {
            claim_rules: each("claimValidationRules", &self.claim_validation_rules, |rule| {
                rule.validate("claims")
            })?,
            username: mapping("username", username, true)?
                .ok_or_else(|| ConfigError::new("claimMappings.username: claim or expression is required"))?,
            groups: mapping("groups", groups, true)?,
            uid: mapping("uid", uid, false)?,
            extra: each("claimMappings.extra", extra, Extra::validate)?,
            user_rules: each("userValidationRules", &self.user_validation_rules, |rule| {
                require(rule.claim.is_empty(), "unknown field `claim`")?;
                rule.validate("user")
            })?,
            audiences: self.issuer.audiences,
        };
        Ok(Arc::new(Issuer { keys: KeySet::new(source, algorithms), rules }))
    }
}

/// Returns whether the text of an expression contains `claims.<name>` or `claims.?<name>`.
fn selects_claim(source: &str, name: &str) -> bool {
    source.split("claims.").skip(1).any(|rest| {
        rest.trim_start_matches('?').split(|c: char| !c.is_alphanumeric() && c != '_').next() == Some(name)
    })
}

impl IssuerConfig {
    fn validate(&self) -> Result<Source, ConfigError> {
        https_url(&self.url).map_err(|error| error.at("url"))?;
        require(self.url != auth::ISSUER, "url: must not be the issuer of service account tokens")?;
        let base = self.url.trim_end_matches('/');
        require(self.discovery_url.trim_end_matches('/') != base, "discoveryURL must be different from URL")?;
        let discovery = match self.discovery_url.as_str() {
            "" => https_url(&format!("{base}/.well-known/openid-configuration")),
            url => https_url(url),
        };
        require(
            !self.audiences.is_empty()
                && !self.audiences.contains(&String::new())
                && are_distinct(self.audiences.iter()),
            "audiences: at least one is required, and each must be unique and not empty",
        )?;
        require(
            self.audience_match_policy == "MatchAny"
                || (self.audience_match_policy.is_empty() && self.audiences.len() == 1),
            "audienceMatchPolicy must be MatchAny, or empty for a single audience",
        )?;
        let authorities = CertificateDer::pem_slice_iter(self.certificate_authority.as_bytes())
            .map(|certificate| certificate.map(|der| der.to_vec()))
            .collect::<Result<Vec<_>, _>>()
            .unwrap_or_default();
        require(
            authorities.is_empty() == self.certificate_authority.is_empty(),
            "certificateAuthority: must contain PEM certificates",
        )?;
        Ok(Source {
            issuer: self.url.clone(),
            discovery: discovery.map_err(|error| error.at("discoveryURL"))?,
            authorities,
        })
    }
}

fn https_url(text: &str) -> Result<Uri, ConfigError> {
    let url: Uri = text.parse().map_err(ConfigError::new)?;
    require(url.scheme_str() == Some("https"), "URL scheme must be https")?;
    require(
        url.authority().is_some_and(|host| !host.as_str().contains('@')),
        "URL must not contain a username or password",
    )?;
    require(url.query().is_none(), "URL must not contain a query")?;
    require(!text.contains('#'), "URL must not contain a fragment")?;
    Ok(url)
}

impl RuleConfig {
    fn validate(&self, variable: &'static str) -> Result<Rule, ConfigError> {
        if self.claim.is_empty() {
            require(
                self.required_value.is_empty(),
                "requiredValue may not be specified when expression is set",
            )?;
            return Ok(Rule::Expression {
                condition: Expression::condition(variable, &self.expression)?,
                message: self.message.clone(),
            });
        }
        require(self.expression.is_empty(), "claim and expression can't both be set")?;
        require(self.message.is_empty(), "message may not be specified when claim is set")?;
        Ok(Rule::Claim { name: self.claim.clone(), value: self.required_value.clone() })
    }
}

impl MappingConfig {
    fn validate(&self, has_prefix: bool) -> Result<Option<Mapping>, ConfigError> {
        require(has_prefix || self.prefix.is_none(), "unknown field `prefix`")?;
        match (self.claim.as_str(), self.expression.as_str()) {
            ("", "") => Ok(None),
            ("", source) => {
                require(self.prefix.is_none(), "prefix may not be specified when expression is set")?;
                Ok(Some(Mapping::Expression(Expression::compile("claims", source)?)))
            }
            (name, "") => {
                require(
                    !has_prefix || self.prefix.is_some(),
                    "prefix is required when claim is set. It can be set to an empty string to disable prefixing",
                )?;
                Ok(Some(Mapping::Claim {
                    name: name.to_owned(),
                    prefix: self.prefix.clone().unwrap_or_default(),
                }))
            }
            _ => Err(ConfigError::new("claim and expression can't both be set")),
        }
    }
}

impl Extra {
    fn validate(&self) -> Result<(String, Mapping), ConfigError> {
        let (domain, path) = self.key.split_once('/').unwrap_or_default();
        require(
            !domain.is_empty() && !path.is_empty(),
            "key: must be a domain-prefixed path (such as \"acme.io/foo\")",
        )?;
        require(self.key == self.key.to_lowercase(), "key: must be lowercase")?;
        require(
            ![".k8s.io", ".kubernetes.io"].iter().any(|reserved| format!(".{domain}").ends_with(reserved)),
            "key: k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use",
        )?;
        Ok((self.key.clone(), Mapping::Expression(Expression::compile("claims", &self.value_expression)?)))
    }
}
