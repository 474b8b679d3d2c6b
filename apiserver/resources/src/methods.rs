//! The table of HTTP methods that each subresource accepts and the verbs that each method requires. Routing,
//! authorization and the kubelet all read it, so no method can reach a handler under a weaker verb. The upstream
//! counterparts are the verb mapping of `RequestInfoFactory` and each subresource's `ConnectMethods`.

use http::Method;

/// The methods that a resource or subresource accepts, and the permissions that they require.
#[derive(Debug)]
pub struct Methods {
    accepted: &'static [Method],
    requires_create: RequiresCreate,
    /// Whether requests may stay open indefinitely.
    pub is_long_running: bool,
}

/// The requests that require the verb `create` in addition to the verb of their method. A WebSocket handshake
/// is a GET, although it opens a stream that can do anything.
#[derive(Debug)]
enum RequiresCreate {
    Never,
    OnUpgrade,
    Always,
}

static OBJECT: Methods = Methods {
    accepted: &[Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::PATCH, Method::DELETE],
    requires_create: RequiresCreate::Never,
    is_long_running: false,
};
static LOG: Methods =
    Methods { accepted: &[Method::GET], requires_create: RequiresCreate::Never, is_long_running: true };
static STREAM: Methods = Methods {
    accepted: &[Method::GET, Method::POST],
    requires_create: RequiresCreate::Always,
    is_long_running: true,
};
/// An upgrade through `nodes/proxy` reaches the kubelet's own `exec` with the API server's credentials.
static PROXY: Methods = Methods {
    accepted: &[
        Method::GET,
        Method::HEAD,
        Method::POST,
        Method::PUT,
        Method::PATCH,
        Method::DELETE,
        Method::OPTIONS,
    ],
    requires_create: RequiresCreate::OnUpgrade,
    is_long_running: true,
};

impl Methods {
    /// Returns the entry for a subresource, or for the resource itself if `subresource` is empty.
    pub fn of(subresource: &str) -> &'static Methods {
        match subresource {
            "attach" | "exec" | "portforward" => &STREAM,
            "log" => &LOG,
            "proxy" => &PROXY,
            _ => &OBJECT,
        }
    }

    /// Returns whether `method` may reach a handler.
    pub fn accepts(&self, method: &Method) -> bool {
        self.accepted.contains(method)
    }

    /// Returns the verb that a request requires in addition to that of its method, if any.
    pub fn additional_verb(&self, is_upgrade: bool) -> Option<&'static str> {
        match self.requires_create {
            RequiresCreate::Never => None,
            RequiresCreate::OnUpgrade => is_upgrade.then_some("create"),
            RequiresCreate::Always => Some("create"),
        }
    }
}

/// Returns the verb of a method on a single object. It is empty if there is none, so that only a rule for all
/// verbs matches.
pub fn verb_of(method: &Method) -> &'static str {
    match *method {
        Method::POST => "create",
        Method::GET | Method::HEAD => "get",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "",
    }
}
