//! A real S3-compatible server that checks signatures: SeaweedFS.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use testbed::process::ChildGuard;

use crate::programs;
use crate::scenario::eventually;

const READY: Duration = Duration::from_secs(120);

/// A server with the bucket `backups`, killed on drop.
pub struct S3 {
    _server: ChildGuard,
    /// The variables that configure a client.
    pub env: Vec<(&'static str, String)>,
}

impl S3 {
    /// Starts the server on the default ports of `address`, installing it on first use.
    pub fn start(dir: &Path, address: &str) -> Result<S3> {
        let prefix = programs::install("seaweedfs", &[])?;
        fs::create_dir_all(dir)?;
        let credentials = [json!({"accessKey": "xebec", "secretKey": "secret"})];
        let user = json!({"name": "xebec", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]});
        fs::write(dir.join("s3.json"), json!({"identities": [user]}).to_string())?;
        let log = File::create(dir.join("log"))?;
        let mut command = Command::new(prefix.join("bin/weed"));
        command.args([
            "server",
            "-dir=.",
            "-s3",
            "-s3.config=s3.json",
            "-master.telemetry=false",
            "-volume.max=20",
        ]);
        command.args([
            "-master.volumeSizeLimitMB=64",
            "-s3.localSocket=s3.sock",
            "-filer.localSocket=filer.sock",
        ]);
        command.args([format!("-ip={address}"), format!("-ip.bind={address}")]).current_dir(dir);
        let server = ChildGuard(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?);
        let url = format!("http://{address}:8333");
        let put = |path: &str| {
            let mut curl = Command::new("curl");
            curl.args(["-sS", "-m", "10", "--noproxy", "*", "-X", "PUT", "-d", "", "-w", "%{http_code}"]);
            let output = curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", "xebec:secret"]);
            let output = output.arg(format!("{url}/{path}")).output()?;
            ensure!(output.stdout.ends_with(b"200") || output.stdout.ends_with(b"409"), "{output:?}");
            Ok(())
        };
        eventually("the bucket exists", READY, || put("backups"))?;
        let env = [
            ("AWS_ENDPOINT_URL", &*url),
            ("AWS_ACCESS_KEY_ID", "xebec"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ];
        Ok(S3 { _server: server, env: env.map(|(name, value)| (name, value.to_owned())).to_vec() })
    }
}
