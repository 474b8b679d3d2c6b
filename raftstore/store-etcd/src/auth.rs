//! Who asks, and may they. What is decided from is one setting of the store; a write carries the
//! version that it was allowed under, and apply refuses it if that is no longer the newest.

mod service;
pub(crate) mod state;
pub(crate) mod token;

use std::fmt::{self, Debug, Formatter};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use http::{HeaderMap, HeaderName};
use store_api::{AUTH_SETTING, Command, Operations};
use tonic::Status;

use self::state::AuthState;
use self::token::Tokens;
use crate::errors::{self, EtcdError, status};

/// Who sends it wants no answer while there is no leader.
static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// Who sends a request: what its headers and its certificate say.
#[derive(Clone, Debug, Default)]
pub(crate) struct Caller {
    pub(crate) headers: HeaderMap,
    /// The common name of the client certificate, where one was asked for.
    pub(crate) certificate_user: Option<Arc<str>>,
}

impl Caller {
    /// Whether it is to be refused while there is no leader.
    pub(crate) fn wants_leader(&self) -> bool {
        self.headers.contains_key(&HAS_LEADER)
    }

    /// The token, under either name that etcd's clients and its gateway use.
    fn token(&self) -> Option<&str> {
        let value = self.headers.get("token").or_else(|| self.headers.get("authorization"))?;
        value.to_str().ok()
    }
}

/// Decides.
pub(crate) struct Auth {
    operations: Arc<dyn Operations>,
    tokens: Arc<Tokens>,
    /// The newest state seen.
    cached: RwLock<Arc<AuthState>>,
}

impl Debug for Auth {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auth").field("tokens", &self.tokens).finish_non_exhaustive()
    }
}

/// A user that may do something, and the state by which it may.
#[derive(Clone, Debug)]
pub(crate) struct Permit {
    pub(crate) user: String,
    state: Arc<AuthState>,
}

impl Permit {
    /// The command, to be refused if the permit no longer counts when it is applied.
    pub(crate) fn guard(&self, command: Command) -> Command {
        let (name, version) = (AUTH_SETTING.to_owned(), self.state.version);
        Command::Guarded { name, version, command: Box::new(command) }
    }
}

impl Auth {
    pub(crate) fn new(operations: Arc<dyn Operations>, token_ttl: Duration) -> Auth {
        let tokens = Arc::new(Tokens::new(token_ttl));
        Auth { operations, tokens, cached: RwLock::default() }
    }

    /// The state as this member has applied it.
    pub(crate) fn state(&self) -> Result<Arc<AuthState>, Status> {
        let setting = self.operations.setting(AUTH_SETTING);
        let cached = self.cached.read().unwrap_or_else(PoisonError::into_inner).clone();
        if cached.version == setting.version {
            return Ok(cached);
        }
        let state = AuthState::decode(setting.version, &setting.value).map_err(|error| {
            Status::data_loss(format!("etcdserver: users and roles cannot be read: {error}"))
        })?;
        let state = Arc::new(state);
        *self.cached.write().unwrap_or_else(PoisonError::into_inner) = state.clone();
        Ok(state)
    }

    /// Who asks; empty if nobody says so, or while authentication is off.
    fn user(&self, state: &AuthState, caller: &Caller) -> Result<String, EtcdError> {
        if !state.enabled {
            return Ok(String::new());
        }
        if let Some(token) = caller.token() {
            return self.tokens.user(state, token).ok_or(errors::INVALID_AUTH_TOKEN);
        }
        Ok(caller.certificate_user.as_deref().unwrap_or_default().to_owned())
    }

    /// Lets `check` decide on the caller.
    pub(crate) fn permit(
        &self,
        caller: &Caller,
        check: impl Fn(&AuthState, &str) -> Result<(), EtcdError>,
    ) -> Result<Permit, Status> {
        let state = self.state()?;
        let user = self.user(&state, caller).map_err(status)?;
        if state.enabled {
            check(&state, &user).map_err(status)?;
        }
        Ok(Permit { user, state })
    }

    /// Whether the caller says who it is, which with etcd is enough for what tells of no key.
    pub(crate) fn permit_anybody(&self, caller: &Caller) -> Result<Permit, Status> {
        self.permit(caller, AuthState::check_named)
    }

    /// Whether the caller may do everything.
    pub(crate) fn permit_admin(&self, caller: &Caller) -> Result<Permit, Status> {
        self.permit(caller, AuthState::check_admin)
    }
}
