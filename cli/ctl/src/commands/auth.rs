//! `xebec auth`: asks the server who the user is and what they may do.

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use apimachinery::json::{fields, go_text, items, text};
use clap::{Args, Subcommand};
use http::Method;
use rest::JSON;
use serde_json::{Value, json};

use crate::kubeconfig::ConnectionArgs;
use crate::printers::table::TableWriter;
use crate::printers::{Printer, rules};
use crate::session::Session;
use crate::terminal;

/// Show who you are and what you may do.
#[derive(Args, Clone, Debug)]
pub struct Auth {
    #[command(subcommand)]
    question: Question,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Subcommand, Clone, Debug)]
enum Question {
    CanI(CanI),
    /// Print your user name and groups.
    Whoami {
        /// Output format: json, yaml or jsonpath=TEMPLATE.
        #[arg(short, long)]
        output: Option<String>,
    },
}

/// Check whether an action is allowed; the exit code is 1 if it is not.
#[derive(Args, Clone, Debug)]
struct CanI {
    /// A verb, such as get or create.
    verb: Option<String>,
    /// TYPE, TYPE/NAME or a URL path.
    resource: Option<String>,
    /// A subresource, such as log or scale.
    #[arg(long)]
    subresource: Option<String>,
    /// Check the action in all namespaces.
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Print nothing.
    #[arg(short, long)]
    quiet: bool,
    /// List everything that is allowed in the namespace.
    #[arg(long, conflicts_with_all = ["verb", "subresource", "all_namespaces", "quiet"])]
    list: bool,
    /// Omit the list's header.
    #[arg(long, requires = "list")]
    no_headers: bool,
}

impl Auth {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        let session = Session::open(&self.connection).await?;
        match &self.question {
            Question::CanI(question) if question.list => question.list(&session).await?,
            Question::CanI(question) => return question.check(&session).await,
            Question::Whoami { output } => whoami(&session, output.as_deref()).await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

async fn review(session: &Session, kind: &str, mut request: Value) -> Result<Value> {
    let resource = session.discovery.find(kind)?;
    request["apiVersion"] = resource.api_version().into();
    request["kind"] = kind.into();
    session.api.write(Method::POST, &resource.path("", ""), JSON, &request).await
}

async fn whoami(session: &Session, output: Option<&str>) -> Result<()> {
    let response = review(session, "SelfSubjectReview", json!({})).await?;
    if let Some(output) = output {
        return Printer::new(output)?.print(response);
    }
    let user = &response["status"]["userInfo"];
    let mut table = TableWriter::default();
    table.header(["ATTRIBUTE", "VALUE"]);
    for (label, field) in [("Username", "username"), ("UID", "uid"), ("Groups", "groups")] {
        if let Some(value) = user.get(field) {
            table.row([label, &go_text(value)]);
        }
    }
    for (key, values) in fields(&user["extra"]) {
        table.row([format!("Extra: {key}"), go_text(values)]);
    }
    terminal::write(table.take())
}

impl CanI {
    async fn check(&self, session: &Session) -> Result<ExitCode> {
        let (Some(verb), Some(resource)) = (&self.verb, &self.resource) else {
            bail!("you must specify two arguments: verb resource or verb resource/resourceName");
        };
        let spec = if resource.starts_with('/') {
            ensure!(self.subresource.is_none(), "--subresource can not be used with NonResourceURL");
            json!({"nonResourceAttributes": {"verb": verb, "path": resource}})
        } else {
            let (kind, name) = resource.split_once('/').unwrap_or((resource, ""));
            let (group, plural) = self.resolve(session, kind);
            json!({"resourceAttributes": {
                "verb": verb, "group": group, "resource": plural, "subresource": self.subresource, "name": name,
                "namespace": if self.all_namespaces { "" } else { &session.namespace },
            }})
        };
        let decision = &review(session, "SelfSubjectAccessReview", json!({"spec": spec})).await?["status"];
        let is_allowed = decision["allowed"] == true;
        if !self.quiet {
            let mut denial = vec!["no", text(&decision["reason"]), text(&decision["evaluationError"])];
            denial.retain(|part| !part.is_empty());
            terminal::line(if is_allowed { "yes".to_owned() } else { denial.join(" - ") })?;
        }
        Ok(ExitCode::from(u8::from(!is_allowed)))
    }

    /// Returns the group and the plural of a type. Rules may also name types that the server does not have.
    fn resolve<'a>(&self, session: &'a Session, kind: &'a str) -> (&'a str, &'a str) {
        let in_group =
            |group: &str| if group.is_empty() { String::new() } else { format!(" in group '{group}'") };
        let Ok(resource) = session.discovery.find(kind) else {
            let (plural, group) = kind.split_once('.').unwrap_or((kind, ""));
            if !matches!(kind, "*" | "users" | "groups") {
                terminal::warn(&format!(
                    "the server doesn't have a resource type '{plural}'{}\n",
                    in_group(group)
                ));
            }
            return (group, plural);
        };
        if !resource.namespaced && !self.all_namespaces {
            let group = in_group(&resource.group);
            terminal::warn(&format!("resource '{}' is not namespace scoped{group}\n", resource.plural));
        }
        (&resource.group, &resource.plural)
    }

    async fn list(&self, session: &Session) -> Result<()> {
        let request = json!({"spec": {"namespace": session.namespace}});
        let allowed = &review(session, "SelfSubjectRulesReview", request).await?["status"];
        if allowed["incomplete"] == true {
            terminal::warn(&format!("the list may be incomplete: {}", text(&allowed["evaluationError"])));
        }
        let mut table = TableWriter::default();
        if !self.no_headers {
            table.header(rules::HEADER);
        }
        for row in
            rules::rows(&[items(&allowed["resourceRules"]), items(&allowed["nonResourceRules"])].concat())
        {
            table.row(row);
        }
        terminal::write(table.take())
    }
}
