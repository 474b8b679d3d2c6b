//! Validation of the claims of a correctly signed token, and their mapping to a user.

use auth::UserInfo;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::expression::{Expression, ExpressionError};

/// Tolerated clock skew for `nbf`.
const NOT_BEFORE_LEEWAY_SECONDS: f64 = 300.0;
const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";

/// The reason to reject a correctly signed token.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClaimError {
    #[error("token is expired")]
    Expired,
    #[error("token is not valid yet")]
    NotYetValid,
    #[error("expected audience in {wanted:?} got {found}")]
    Audience { wanted: Vec<String>, found: Value },
    #[error("email not verified")]
    UnverifiedEmail,
    #[error("empty username is not allowed")]
    EmptyUsername,
    #[error("required claim {0} not present in ID token")]
    Missing(String),
    #[error("required claim {name} value does not match. Got = {found}, want = {wanted}")]
    Mismatch { name: String, found: Value, wanted: String },
    #[error("validation expression '{expression}' failed: {message}")]
    Validation { expression: String, message: String },
    #[error("{0:?} must be a string")]
    NotString(String),
    #[error("{0:?} must be a string or a list of strings")]
    NotStrings(String),
    #[error(transparent)]
    Expression(#[from] ExpressionError),
}

/// The origin of a user attribute.
pub(super) enum Mapping {
    Claim { name: String, prefix: String },
    Expression(Expression),
}

/// A requirement on the claims or on the resulting user.
pub(super) enum Rule {
    Claim { name: String, value: String },
    Expression { condition: Expression, message: String },
}

/// Everything that an issuer's configuration says about claims.
pub(super) struct Rules {
    pub(super) audiences: Vec<String>,
    pub(super) claim_rules: Vec<Rule>,
    pub(super) username: Mapping,
    pub(super) groups: Option<Mapping>,
    pub(super) uid: Option<Mapping>,
    pub(super) extra: Vec<(String, Mapping)>,
    pub(super) user_rules: Vec<Rule>,
}

impl Rules {
    /// Returns the user that `claims` describe, or the reason to reject them.
    pub(super) fn user(&self, claims: &Value, now: Timestamp) -> Result<UserInfo, ClaimError> {
        let now = now.as_second() as f64;
        if !claims["exp"].as_f64().is_some_and(|expiry| now <= expiry) {
            return Err(ClaimError::Expired);
        }
        if claims["nbf"].as_f64().is_some_and(|start| now + NOT_BEFORE_LEEWAY_SECONDS < start) {
            return Err(ClaimError::NotYetValid);
        }
        if !strings(&claims["aud"])
            .unwrap_or_default()
            .iter()
            .any(|audience| self.audiences.contains(audience))
        {
            return Err(ClaimError::Audience {
                wanted: self.audiences.clone(),
                found: claims["aud"].clone(),
            });
        }
        self.claim_rules.iter().try_for_each(|rule| rule.check(claims))?;
        let uses_email = matches!(&self.username, Mapping::Claim { name, .. } if name == "email");
        if uses_email && claims.get("email_verified").is_some_and(|verified| *verified != true) {
            return Err(ClaimError::UnverifiedEmail);
        }
        let groups = self.groups.as_ref().map(|groups| groups.list(claims)).transpose()?;
        let mut user = UserInfo::new(self.username.text(claims)?, groups.unwrap_or_default());
        if user.name.is_empty() {
            return Err(ClaimError::EmptyUsername);
        }
        user.uid = self.uid.as_ref().map(|uid| uid.text(claims)).transpose()?.unwrap_or_default();
        if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
            user.extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]);
        }
        for (key, mapping) in &self.extra {
            let values = mapping.list(claims)?;
            if !values.is_empty() {
                user.extra.insert(key.clone(), values);
            }
        }
        let subject =
            json!({"username": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
        self.user_rules.iter().try_for_each(|rule| rule.check(&subject))?;
        Ok(user)
    }
}

impl Rule {
    fn check(&self, subject: &Value) -> Result<(), ClaimError> {
        match self {
            Rule::Claim { name, value } => match subject.get(name) {
                None => Err(ClaimError::Missing(name.clone())),
                Some(found) if found == value => Ok(()),
                Some(found) => Err(ClaimError::Mismatch {
                    name: name.clone(),
                    found: found.clone(),
                    wanted: value.clone(),
                }),
            },
            Rule::Expression { condition, .. } if condition.holds(subject)? => Ok(()),
            Rule::Expression { condition, message } => {
                Err(ClaimError::Validation { expression: condition.source.clone(), message: message.clone() })
            }
        }
    }
}

impl Mapping {
    /// Returns the mapped value, the prefix for it, and the mapping's name for errors.
    fn resolve(&self, claims: &Value) -> Result<(Value, &str, &str), ClaimError> {
        Ok(match self {
            Mapping::Claim { name, prefix } => (claims[name].clone(), prefix, name),
            Mapping::Expression(expression) => (expression.evaluate(claims)?, "", &expression.source),
        })
    }

    fn text(&self, claims: &Value) -> Result<String, ClaimError> {
        let (value, prefix, name) = self.resolve(claims)?;
        value
            .as_str()
            .map(|text| format!("{prefix}{text}"))
            .ok_or_else(|| ClaimError::NotString(name.to_owned()))
    }

    fn list(&self, claims: &Value) -> Result<Vec<String>, ClaimError> {
        let (value, prefix, name) = self.resolve(claims)?;
        let values = strings(&value).ok_or_else(|| ClaimError::NotStrings(name.to_owned()))?;
        Ok(values.iter().filter(|text| !text.is_empty()).map(|text| format!("{prefix}{text}")).collect())
    }
}

/// Reads null, a string or a list of strings.
fn strings(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Null => Some(Vec::new()),
        Value::String(text) => Some(vec![text.clone()]),
        Value::Array(items) => items.iter().map(|item| item.as_str().map(str::to_owned)).collect(),
        _ => None,
    }
}
