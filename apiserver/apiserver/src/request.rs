//! Request parsing: the request line, query, content negotiation and body. The upstream counterpart is
//! `k8s.io/apiserver/pkg/endpoints/request`.

pub(crate) mod body;
pub(crate) mod call;
pub(crate) mod duplicate_keys;
pub(crate) mod info;
pub(crate) mod negotiate;
pub(crate) mod query;
