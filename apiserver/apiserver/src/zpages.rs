//! The `/statusz` and `/flagz` pages (KEP-4827 and KEP-4828). The upstream counterparts are the packages of the same
//! names in `k8s.io/apiserver/pkg/server`.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use apimachinery::time;
use axum::body::Body;
use http::{HeaderMap, Response, StatusCode};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::request::negotiate::{self, Format};
use crate::response;

const COMPONENT: &str = "kube-apiserver";
const PATHS: [&str; 6] = ["/flagz", "/healthz", "/livez", "/metrics", "/readyz", "/version"];

/// What the pages report.
pub(crate) struct ZPages {
    started: Timestamp,
    pub(crate) flags: OnceLock<BTreeMap<String, String>>,
}

impl ZPages {
    pub(crate) fn new(started: Timestamp) -> ZPages {
        ZPages { started, flags: OnceLock::new() }
    }

    pub(crate) fn statusz(&self, headers: &HeaderMap, now: Timestamp) -> Response<Body> {
        let info = crate::version::info();
        let text = |field: &str| info[field].as_str().unwrap_or_default();
        let binary = text("gitVersion").trim_start_matches('v');
        let emulation = format!("{}.{}", text("emulationMajor"), text("emulationMinor"));
        let started = time::format_time(self.started.as_second());
        let uptime = (now.as_second() - self.started.as_second()).max(0);
        let lines = format!(
            "Started: {started}\nUp: {uptime} sec\nBinary version: {binary}\nEmulation version: {emulation}\n\
             Paths: {}\n",
            PATHS.join(" ")
        );
        let fields = json!({
            "startTime": started, "uptimeSeconds": uptime, "goVersion": "", "binaryVersion": binary,
            "emulationVersion": emulation, "paths": PATHS,
        });
        respond(headers, "Statusz", &lines, fields)
    }

    pub(crate) fn flagz(&self, headers: &HeaderMap) -> Response<Body> {
        let flags = self.flags.get().cloned().unwrap_or_default();
        let lines: Vec<String> = flags.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
        respond(headers, "Flagz", &lines.concat(), json!({"flags": flags}))
    }
}

/// Responds with `lines`, or with `fields` if the client asks for the kind by name.
fn respond(headers: &HeaderMap, kind: &str, lines: &str, mut fields: Value) -> Response<Body> {
    match negotiate::zpage_format(headers, kind) {
        Ok(Some((encoding, api_version))) => {
            apimachinery::object::set_type_meta(&mut fields, &api_version, kind);
            fields["metadata"] = json!({"name": COMPONENT});
            response::value(StatusCode::OK, &fields, encoding)
        }
        Ok(None) => {
            let notice = "Warning: This page is for debugging, and its format may change.";
            response::text(
                StatusCode::OK,
                format!("{COMPONENT} {}\n{notice}\n\n{lines}", kind.to_lowercase()),
            )
        }
        Err(error) => response::error(&error, Format::JSON),
    }
}
