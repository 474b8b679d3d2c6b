//! Bound service account tokens (KEP-1205): JWTs that any master can sign and verify, and that are valid only
//! while the objects they are bound to exist. The upstream counterpart is `pkg/serviceaccount`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError, RwLock};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jiff::Timestamp;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, JwkSet, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::authn::lookup::{LookupError, ObjectLookup};
use crate::user::UserInfo;

/// The token issuer, which is also the API server's default audience.
pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// Time for which a token stays valid after its object's deletion timestamp, so that a pod can shut down.
const DELETION_LEEWAY_SECONDS: i64 = 60;

/// The number of tokens for which a key remembers that it has signed them, and the length of the longest.
const VERIFIED_TOKENS_MAX: usize = 1024;
const VERIFIED_TOKEN_BYTES_MAX: usize = 2048;

/// The maximum token lifetime, used for tokens stored in a service account token Secret. Such a token is
/// valid only while the Secret contains it.
pub(crate) const LIFETIME_MAX_SECONDS: i64 = 1 << 32;
/// The type of service account token Secrets.
const TOKEN_SECRET: &str = "kubernetes.io/service-account-token";

const EXTRA_POD_NAME: &str = "authentication.kubernetes.io/pod-name";
const EXTRA_POD_UID: &str = "authentication.kubernetes.io/pod-uid";
/// The extra attribute that names the node of the pod to which a token is bound.
pub const EXTRA_NODE_NAME: &str = "authentication.kubernetes.io/node-name";
const EXTRA_NODE_UID: &str = "authentication.kubernetes.io/node-uid";
const EXTRA_CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";

/// The claims of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The audiences.
    #[serde(default, deserialize_with = "one_or_many")]
    pub aud: Vec<String>,
    /// The expiration time, in Unix seconds.
    pub exp: i64,
    /// The issue time, in Unix seconds.
    pub iat: i64,
    /// The issuer.
    pub iss: String,
    /// Unique ID of this credential.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub jti: String,
    /// The objects that the token is bound to.
    #[serde(rename = "kubernetes.io")]
    pub kubernetes: BoundClaims,
    /// The start of the validity period, in Unix seconds.
    pub nbf: i64,
    /// The user name.
    pub sub: String,
}

/// The objects that a token is bound to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundClaims {
    /// Namespace of the account and of the bound Pod or Secret.
    pub namespace: String,
    /// The bound pod's node, or the node that the token itself is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<ObjectRef>,
    /// The bound pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<ObjectRef>,
    /// The bound Secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<ObjectRef>,
    /// The service account.
    pub serviceaccount: ObjectRef,
    /// The time after which an extended token is considered stale, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<i64>,
}

/// A reference to an object that existed when the token was issued.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRef {
    /// The object's name.
    pub name: String,
    /// The object's UID, which distinguishes it from a later object with the same name.
    #[serde(default)]
    pub uid: String,
}

/// A service account token error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token was not issued by this cluster or has been tampered with.
    #[error("invalid bearer token")]
    Invalid,
    /// The token has expired.
    #[error("service account token has expired")]
    Expired,
    /// The token is not valid yet.
    #[error("service account token is not valid yet")]
    NotYetValid,
    /// The token is intended for a different audience.
    #[error("token audiences {found:?} is invalid for the target audiences {wanted:?}")]
    WrongAudience {
        /// Audiences of the token.
        found: Vec<String>,
        /// Audiences that were acceptable.
        wanted: Vec<String>,
    },
    /// A bound object has been deleted or replaced.
    #[error("service account token has been invalidated")]
    Invalidated,
    /// A bound object could not be read from the store.
    #[error("failed to look up the token's bound objects")]
    Lookup(#[source] LookupError),
}

/// An invalid signing key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The key is not a PEM-encoded P-256 or RSA key.
    #[error("the service account signing key must be a P-256 or RSA private key in PKCS#8 PEM format")]
    Unsupported(#[source] jsonwebtoken::errors::Error),
}

/// One key pair.
struct Key {
    private: EncodingKey,
    public: DecodingKey,
    algorithm: Algorithm,
    jwk: Jwk,
    /// The claims of recently verified tokens, by their SHA-256. A signature takes longer to verify than a request takes to
    /// queue or refuse, so a flood would otherwise leave no time for useful work.
    verified: RwLock<BTreeMap<[u8; 32], Claims>>,
}

impl Key {
    fn from_pem(pem: &[u8]) -> Result<Key, KeyError> {
        let (private, algorithm) = match EncodingKey::from_ec_pem(pem) {
            Ok(key) => (key, Algorithm::ES256),
            Err(_) => (EncodingKey::from_rsa_pem(pem).map_err(KeyError::Unsupported)?, Algorithm::RS256),
        };
        let mut jwk = Jwk::from_encoding_key(&private, algorithm).map_err(KeyError::Unsupported)?;
        jwk.common.key_id = key_id(&jwk.algorithm);
        jwk.common.public_key_use = Some(PublicKeyUse::Signature);
        let public = DecodingKey::from_jwk(&jwk).map_err(KeyError::Unsupported)?;
        Ok(Key { private, public, algorithm, jwk, verified: RwLock::default() })
    }
}

/// The keys that a signer shares with its verifiers. There is at least one, and the first signs.
#[derive(Clone)]
struct Keys(Arc<RwLock<Arc<[Key]>>>);

impl Keys {
    fn parse(pem: &[u8]) -> Result<Arc<[Key]>, KeyError> {
        let text = String::from_utf8_lossy(pem);
        let blocks = private_key_blocks(&text);
        if blocks.is_empty() {
            return Err(KeyError::Unsupported(jsonwebtoken::errors::ErrorKind::InvalidKeyFormat.into()));
        }
        blocks.into_iter().map(|block| Key::from_pem(block.as_bytes())).collect()
    }

    fn current(&self) -> Arc<[Key]> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Returns the PEM blocks of `pem` that hold private keys, in order and without a final line break.
pub fn private_key_blocks(pem: &str) -> Vec<&str> {
    const END: &str = "PRIVATE KEY-----";
    let mut blocks = Vec::new();
    for (start, _) in pem.match_indices("-----BEGIN ") {
        let rest = &pem[start..];
        let is_private = rest.lines().next().is_some_and(|line| line.contains(END));
        // The first match is in the BEGIN line.
        if is_private && let Some((end, _)) = rest.match_indices(END).nth(1) {
            blocks.push(&rest[..end + END.len()]);
        }
    }
    blocks
}

/// A signer of service account tokens.
pub struct TokenSigner {
    keys: Keys,
    issuer: String,
    audiences: Vec<String>,
}

impl TokenSigner {
    /// Creates a signer from PEM private keys. The first signs, and the tokens of all are valid. `audiences` are the
    /// API server's own and default to the issuer.
    pub fn from_pem(pem: &[u8], issuer: &str, audiences: Vec<String>) -> Result<Self, KeyError> {
        let keys = Keys(Arc::new(RwLock::new(Keys::parse(pem)?)));
        let audiences = if audiences.is_empty() { vec![issuer.to_owned()] } else { audiences };
        Ok(Self { keys, issuer: issuer.to_owned(), audiences })
    }

    /// Replaces the keys of this signer and of its verifiers. On error, the previous ones stay.
    pub fn set_keys(&self, pem: &[u8]) -> Result<(), KeyError> {
        let keys = Keys::parse(pem)?;
        *self.keys.0.write().unwrap_or_else(PoisonError::into_inner) = keys;
        Ok(())
    }

    /// Returns the `kid` of each key, starting with the one that signs.
    pub fn key_ids(&self) -> Vec<String> {
        self.keys.current().iter().filter_map(|key| key.jwk.common.key_id.clone()).collect()
    }

    /// Returns the issuer.
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Returns the API server's own audiences, which are the default for a TokenRequest.
    pub fn audiences(&self) -> &[String] {
        &self.audiences
    }

    /// Returns the public key set served at `/openid/v1/jwks`.
    pub fn jwks(&self) -> JwkSet {
        JwkSet { keys: self.keys.current().iter().map(|key| key.jwk.clone()).collect() }
    }

    /// Returns the OIDC discovery document served at `/.well-known/openid-configuration`.
    pub fn discovery(&self) -> Value {
        let name = |key: &Key| if key.algorithm == Algorithm::ES256 { "ES256" } else { "RS256" };
        let algorithms: BTreeSet<&str> = self.keys.current().iter().map(name).collect();
        serde_json::json!({
            "issuer": self.issuer,
            "jwks_uri": format!("{}/openid/v1/jwks", self.issuer),
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": algorithms,
        })
    }

    /// Returns a verifier for this signer's tokens, which follows [`TokenSigner::set_keys`].
    pub fn verifier(&self) -> TokenVerifier {
        TokenVerifier {
            keys: self.keys.clone(),
            issuer: self.issuer.clone(),
            audiences: self.audiences.clone(),
        }
    }

    /// Signs `claims` without validating them.
    pub fn sign(&self, claims: &Claims) -> Result<String, KeyError> {
        let keys = self.keys.current();
        let key = keys.first().expect("invariant: a signer has a key");
        let mut header = Header::new(key.algorithm);
        header.typ = None;
        header.kid = key.jwk.common.key_id.clone();
        jsonwebtoken::encode(&header, claims, &key.private).map_err(KeyError::Unsupported)
    }
}

/// Returns the SHA-256 of the key's SubjectPublicKeyInfo. kube-apiserver looks keys up by this ID, so it accepts the
/// tokens of an exported cluster.
fn key_id(key: &AlgorithmParameters) -> Option<String> {
    const P256: &[u8] = b"\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
    const RSA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01\x05\x00";
    const INTEGER: u8 = 0x02;
    const BIT_STRING: u8 = 0x03;
    const SEQUENCE: u8 = 0x30;
    let decode = |text: &str| URL_SAFE_NO_PAD.decode(text).ok();
    let integer = |text: &str| {
        let bytes = decode(text)?;
        let sign: &[u8] = if *bytes.first()? >= 0x80 { &[0] } else { &[] };
        Some(encode_der(INTEGER, &[sign, &bytes]))
    };
    let (algorithm, key) = match key {
        AlgorithmParameters::EllipticCurve(key) => {
            (P256, [vec![4], decode(&key.x)?, decode(&key.y)?].concat())
        }
        AlgorithmParameters::RSA(key) => (RSA, encode_der(SEQUENCE, &[&integer(&key.n)?, &integer(&key.e)?])),
        _ => return None,
    };
    let info =
        encode_der(SEQUENCE, &[&encode_der(SEQUENCE, &[algorithm]), &encode_der(BIT_STRING, &[&[0], &key])]);
    Some(URL_SAFE_NO_PAD.encode(Sha256::digest(info)))
}

/// Encodes one DER value, whose content is the concatenation of the given parts.
pub fn encode_der(tag: u8, content: &[&[u8]]) -> Vec<u8> {
    let content = content.concat();
    let mut length: Vec<u8> = content.len().to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
    if !(1..0x80).contains(&content.len()) {
        length.insert(0, if length.is_empty() { 0 } else { 0x80 | length.len() as u8 });
    }
    [vec![tag], length, content].concat()
}

/// A verifier of service account tokens.
pub struct TokenVerifier {
    keys: Keys,
    issuer: String,
    audiences: Vec<String>,
}

impl TokenVerifier {
    /// Verifies the signature, issuer, validity period and audience, without reading the store. Empty
    /// `audiences` means the API server's own. Returns the claims and the matching audiences.
    pub fn verify(
        &self,
        token: &str,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<(Claims, Vec<String>), TokenError> {
        let claims = self.verify_signature(token)?;
        if claims.iss != self.issuer {
            return Err(TokenError::Invalid);
        }
        let account = &claims.kubernetes.serviceaccount;
        if claims.sub
            != format!(
                "{}{}:{}",
                crate::user::SERVICE_ACCOUNT_PREFIX,
                claims.kubernetes.namespace,
                account.name
            )
        {
            return Err(TokenError::Invalid);
        }
        if now.as_second() >= claims.exp {
            return Err(TokenError::Expired);
        }
        if now.as_second() < claims.nbf {
            return Err(TokenError::NotYetValid);
        }
        let wanted = if audiences.is_empty() { &self.audiences[..] } else { audiences };
        let matched: Vec<String> = claims.aud.iter().filter(|a| wanted.contains(a)).cloned().collect();
        if matched.is_empty() {
            return Err(TokenError::WrongAudience { found: claims.aud, wanted: wanted.to_vec() });
        }
        Ok((claims, matched))
    }

    /// Calls [`TokenVerifier::verify`], then checks that the service account and the bound object still
    /// exist.
    pub async fn authenticate(
        &self,
        token: &str,
        audiences: &[String],
        lookup: &dyn ObjectLookup,
        now: Timestamp,
    ) -> Result<(UserInfo, Vec<String>), TokenError> {
        let (claims, matched) = self.verify(token, audiences, now)?;
        let bound = &claims.kubernetes;
        let namespace = bound.namespace.as_str();
        let mut required = vec![("serviceaccounts", namespace, &bound.serviceaccount)];
        match (&bound.pod, &bound.secret, &bound.node) {
            (Some(pod), _, _) => required.push(("pods", namespace, pod)),
            (None, Some(secret), _) => required.push(("secrets", namespace, secret)),
            (None, None, Some(node)) => required.push(("nodes", "", node)),
            (None, None, None) => {}
        }
        for (resource, namespace, object) in required {
            let found =
                lookup.lookup("", resource, namespace, &object.name).await.map_err(TokenError::Lookup)?;
            let is_valid = |found: &Value| {
                is_live(found, &object.uid, now)
                    && (resource != "secrets" || contains_own_token(found, &claims, token))
            };
            if !found.is_some_and(|found| is_valid(&found)) {
                return Err(TokenError::Invalidated);
            }
        }
        Ok((user_from_claims(&claims), matched))
    }

    fn verify_signature(&self, token: &str) -> Result<Claims, TokenError> {
        let keys = self.keys.current();
        let digest: [u8; 32] = Sha256::digest(token).into();
        for key in keys.iter() {
            if let Some(claims) = key.verified.read().unwrap_or_else(PoisonError::into_inner).get(&digest) {
                return Ok(claims.clone());
            }
        }
        // The key ID is only a hint (RFC 7515), and there are few keys, so each is tried.
        for key in keys.iter() {
            // The caller checks the audience, and the validity period against the time that it was given.
            let mut validation = Validation::new(key.algorithm);
            validation.required_spec_claims.clear();
            validation.validate_exp = false;
            validation.validate_aud = false;
            if let Ok(data) = jsonwebtoken::decode::<Claims>(token, &key.public, &validation) {
                let mut verified = key.verified.write().unwrap_or_else(PoisonError::into_inner);
                if verified.len() >= VERIFIED_TOKENS_MAX {
                    verified.clear();
                }
                if token.len() <= VERIFIED_TOKEN_BYTES_MAX {
                    verified.insert(digest, data.claims.clone());
                }
                return Ok(data.claims);
            }
        }
        Err(TokenError::Invalid)
    }
}

/// Returns whether the object has the bound UID and is not past its deletion leeway.
fn is_live(object: &Value, uid: &str, now: Timestamp) -> bool {
    let metadata = &object["metadata"];
    if !uid.is_empty() && metadata["uid"] != uid {
        return false;
    }
    match metadata["deletionTimestamp"].as_str().map(str::parse::<Timestamp>) {
        None => true,
        Some(Ok(at)) => at.as_second() + DELETION_LEEWAY_SECONDS > now.as_second(),
        Some(Err(_)) => false,
    }
}

/// Returns whether a token Secret still contains its own token. Always true for other tokens bound to a
/// Secret.
fn contains_own_token(secret: &Value, claims: &Claims, token: &str) -> bool {
    let is_own = secret["type"] == TOKEN_SECRET && claims.exp - claims.iat == LIFETIME_MAX_SECONDS;
    !is_own || secret["data"]["token"] == STANDARD.encode(token)
}

/// Returns the user identified by verified claims.
fn user_from_claims(claims: &Claims) -> UserInfo {
    let bound = &claims.kubernetes;
    let account = &bound.serviceaccount;
    let mut user = UserInfo::service_account(&bound.namespace, &account.name, &account.uid);
    let mut add_extra = |key: &str, value: String| {
        if !value.is_empty() {
            user.extra.insert(key.to_owned(), vec![value]);
        }
    };
    if let Some(pod) = &bound.pod {
        add_extra(EXTRA_POD_NAME, pod.name.clone());
        add_extra(EXTRA_POD_UID, pod.uid.clone());
    }
    if let Some(node) = &bound.node {
        add_extra(EXTRA_NODE_NAME, node.name.clone());
        add_extra(EXTRA_NODE_UID, node.uid.clone());
    }
    if !claims.jti.is_empty() {
        add_extra(EXTRA_CREDENTIAL_ID, format!("JTI={}", claims.jti));
    }
    user
}

fn one_or_many<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum OneOrMany {
        One(String),
        Many(Vec<String>),
    }
    Ok(match OneOrMany::deserialize(deserializer)? {
        OneOrMany::One(one) => vec![one],
        OneOrMany::Many(many) => many,
    })
}
