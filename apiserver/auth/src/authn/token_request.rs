//! The TokenRequest API (`serviceaccounts/token`).

use apimachinery::json::{strings, text};
use apimachinery::{ApiError, FieldError, FieldErrors, GroupKind, GroupResource, Path};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::authn::lookup::ObjectLookup;
use crate::authn::service_account::{BoundClaims, Claims, LIFETIME_MAX_SECONDS, ObjectRef, TokenSigner};

const DEFAULT_SECONDS: i64 = 3600;
const MIN_SECONDS: i64 = 600;
/// The lifetime requested for automounted tokens. Such a token is issued for a year, so that clients that
/// never reload it keep working, and is considered stale after this time.
const MOUNTED_SECONDS: i64 = 3607;
const EXTENDED_SECONDS: i64 = 365 * 24 * 3600;

impl TokenSigner {
    /// Issues a token for the stored `service_account` and returns the TokenRequest with its `status` filled
    /// in. `jti` must be a fresh random UUID.
    pub async fn request_token(
        &self,
        service_account: &Value,
        request: &Value,
        lookup: &dyn ObjectLookup,
        now: Timestamp,
        jti: &str,
    ) -> Result<Value, ApiError> {
        let namespace = text(&service_account["metadata"]["namespace"]);
        let account = reference(service_account);
        check_names(request, namespace, &account.name)?;
        let seconds = validate_seconds(&request["spec"])?;
        let mut audiences: Vec<String> = strings(&request["spec"]["audiences"]).map(str::to_owned).collect();
        if audiences.is_empty() {
            audiences = self.audiences().to_vec();
        }
        let mut bound = BoundClaims {
            namespace: namespace.to_owned(),
            serviceaccount: account,
            ..BoundClaims::default()
        };
        let wanted = &request["spec"]["boundObjectRef"];
        if wanted.is_object() {
            self.bind(&mut bound, wanted, lookup).await?;
        }
        let mut lifetime = seconds;
        let own_audience = audiences.iter().all(|a| self.audiences().contains(a));
        if seconds == MOUNTED_SECONDS && bound.pod.is_some() && own_audience {
            lifetime = EXTENDED_SECONDS;
            bound.warnafter = Some(now.as_second() + seconds);
        }
        let claims = Claims {
            exp: now.as_second() + lifetime,
            iat: now.as_second(),
            nbf: now.as_second(),
            iss: self.issuer().to_owned(),
            jti: jti.to_owned(),
            sub: format!("{}{namespace}:{}", crate::user::SERVICE_ACCOUNT_PREFIX, bound.serviceaccount.name),
            aud: audiences,
            kubernetes: bound,
        };
        let token = self
            .sign(&claims)
            .map_err(|e| ApiError::internal(format_args!("failed to sign the token: {e}")))?;
        let whole = Timestamp::from_second(now.as_second()).unwrap_or(now);
        let expiration = whole.checked_add(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MAX);
        let mut response = request.clone();
        response["apiVersion"] = json!("authentication.k8s.io/v1");
        response["kind"] = json!("TokenRequest");
        response["metadata"] = json!({
            "name": claims.kubernetes.serviceaccount.name,
            "namespace": namespace,
            "creationTimestamp": whole.to_string(),
        });
        response["spec"]["audiences"] = json!(claims.aud);
        response["spec"]["expirationSeconds"] = json!(seconds);
        if !wanted.is_object() {
            response["spec"]["boundObjectRef"] = Value::Null;
        }
        response["status"] = json!({"token": token, "expirationTimestamp": expiration.to_string()});
        Ok(response)
    }

    async fn bind(
        &self,
        bound: &mut BoundClaims,
        wanted: &Value,
        lookup: &dyn ObjectLookup,
    ) -> Result<(), ApiError> {
        let (api_version, kind) = (text(&wanted["apiVersion"]), text(&wanted["kind"]));
        let (resource, namespace) = match (api_version, kind) {
            ("v1" | "", "Pod") => ("pods", bound.namespace.clone()),
            ("v1" | "", "Secret") => ("secrets", bound.namespace.clone()),
            ("v1" | "", "Node") => ("nodes", String::new()),
            _ => {
                let message = format!("cannot bind token to object of type {api_version}, Kind={kind}");
                return Err(ApiError::bad_request(message));
            }
        };
        let name = text(&wanted["name"]);
        let object = find(lookup, resource, &namespace, name)
            .await?
            .ok_or_else(|| ApiError::not_found(&GroupResource::new("", resource), name))?;
        let found = reference(&object);
        let uid = text(&wanted["uid"]);
        if !uid.is_empty() && uid != found.uid {
            let reason = format!(
                "the UID in the bound object reference ({uid}) does not match the UID in record. The object might \
                 have been deleted and then recreated"
            );
            return Err(ApiError::conflict(&GroupResource::new("", kind), name, reason));
        }
        match kind {
            "Pod" => {
                if text(&object["spec"]["serviceAccountName"]) != bound.serviceaccount.name {
                    return Err(ApiError::bad_request(format!(
                        "cannot bind token for serviceaccount {:?} to pod running with different serviceaccount name.",
                        bound.serviceaccount.name
                    )));
                }
                bound.pod = Some(found);
                let node = text(&object["spec"]["nodeName"]);
                if !node.is_empty() {
                    let node_object = find(lookup, "nodes", "", node).await?;
                    let uid = node_object.map(|n| reference(&n).uid).unwrap_or_default();
                    bound.node = Some(ObjectRef { name: node.to_owned(), uid });
                }
            }
            "Secret" => bound.secret = Some(found),
            _ => bound.node = Some(found),
        }
        Ok(())
    }
}

fn check_names(request: &Value, namespace: &str, name: &str) -> Result<(), ApiError> {
    let metadata = &request["metadata"];
    let given = text(&metadata["name"]);
    if !given.is_empty() && given != name {
        return Err(ApiError::bad_request(format!(
            "the name of the object ({given}) does not match the name on the URL ({name})"
        )));
    }
    let given = text(&metadata["namespace"]);
    if !given.is_empty() && given != namespace {
        return Err(ApiError::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    Ok(())
}

fn validate_seconds(spec: &Value) -> Result<i64, ApiError> {
    let seconds = match &spec["expirationSeconds"] {
        Value::Null => return Ok(DEFAULT_SECONDS),
        // The decoder has already rejected non-integers.
        given => given.as_i64().unwrap_or_default(),
    };
    let problem = if seconds < MIN_SECONDS {
        "may not specify a duration less than 10 minutes"
    } else if seconds > LIFETIME_MAX_SECONDS {
        "may not specify a duration larger than 2^32 seconds"
    } else {
        return Ok(seconds);
    };
    let mut errors = FieldErrors::new();
    errors.push(FieldError::invalid(&Path::new("spec").child("expirationSeconds"), seconds, problem));
    errors.aggregate(&GroupKind::new("authentication.k8s.io", "TokenRequest"), "").map(|()| seconds)
}

async fn find(
    lookup: &dyn ObjectLookup,
    resource: &str,
    namespace: &str,
    name: &str,
) -> Result<Option<std::sync::Arc<Value>>, ApiError> {
    lookup.lookup("", resource, namespace, name).await.map_err(ApiError::internal)
}

fn reference(object: &Value) -> ObjectRef {
    let metadata = &object["metadata"];
    ObjectRef { name: text(&metadata["name"]).to_owned(), uid: text(&metadata["uid"]).to_owned() }
}
