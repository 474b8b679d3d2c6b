//! Bootstrap with IDs that a provisioning tool assigns, as `xebec master` uses.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use store_api::{Member, MemberId};

use super::identity::{Identity, StartPlan, derive_id};
use super::wiped_member;
use crate::error::Error;
use crate::peer_security::PeerSecurity;

/// The file whose presence allows a member with no data to create the cluster.
const BOOTSTRAP_MARKER: &str = "begins";

/// A cluster whose IDs are assigned by the caller rather than derived from addresses.
///
/// A member with an empty data directory creates the cluster only if [`allow_bootstrap`] was called for
/// `marker_dir`, and that permission is used up by its first start. Otherwise it behaves as with
/// [`Bootstrap::Rejoin`](crate::Bootstrap::Rejoin), which also repairs a damaged data directory.
///
/// The addresses given here take precedence over the replicated membership, so a stopped cluster can be moved
/// to new addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvisionedCluster {
    /// The cluster ID. Peers and data directories of other clusters are rejected.
    pub cluster_id: String,
    /// This member. Its ID is [`ANONYMOUS`](crate::ANONYMOUS) if it is not an
    /// initial member.
    pub member: Member,
    /// All known members, including this one.
    pub members: Vec<Member>,
    /// The directory for the bootstrap marker. It must not be the data directory.
    pub marker_dir: PathBuf,
}

/// Allows the next start of the member whose [`ProvisionedCluster::marker_dir`] is `marker_dir` to create a
/// cluster. Call it once, when the cluster is provisioned.
pub fn allow_bootstrap(marker_dir: &Path) -> Result<(), Error> {
    let path = marker_dir.join(BOOTSTRAP_MARKER);
    let create = || {
        fs::create_dir_all(marker_dir)?;
        File::create(&path)?.sync_all()?;
        File::open(marker_dir)?.sync_all()
    };
    create().map_err(Error::io(&path))
}

impl ProvisionedCluster {
    pub(crate) fn identity(&self) -> Identity {
        Identity {
            cluster_id: self.cluster_id.clone(),
            member: self.member.clone(),
            members: self.members.clone(),
        }
    }

    /// Decides how the member starts. `stored` is the cluster and member ID in the data directory, if any.
    pub(crate) async fn plan(
        &self,
        stored: Option<(String, MemberId)>,
        security: &PeerSecurity,
    ) -> Result<StartPlan, Error> {
        let configured = self.identity();
        let id = match stored {
            // The member rejoined earlier under an ID that is not in the configuration.
            Some((cluster_id, id))
                if cluster_id == self.cluster_id && self.members.iter().all(|member| member.id != id) =>
            {
                id
            }
            // The replica rejects the directory if it belongs to another cluster or member.
            Some(_) => self.member.id,
            None if self.marker_dir.join(BOOTSTRAP_MARKER).exists() => self.member.id,
            None => wiped_member::rejoin(&configured, security).await?,
        };
        let member = Member { id, ..self.member.clone() };
        let members = configured.peers().cloned().chain([member.clone()]).collect();
        Ok(StartPlan {
            identity: Identity { cluster_id: configured.cluster_id, member, members },
            etcd_cluster_id: derive_id(&[b"cluster", self.cluster_id.as_bytes()]),
            initialize: id == self.member.id,
            self_promote: true,
            updatable_addresses: false,
        })
    }

    /// Removes the bootstrap marker. From then on the member either restarts from its data or rejoins.
    pub(crate) fn remove_marker(&self) -> Result<(), Error> {
        let path = self.marker_dir.join(BOOTSTRAP_MARKER);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            // A marker that reappeared after a power loss would let a wiped single member found an empty cluster.
            removed => {
                removed.and_then(|()| File::open(&self.marker_dir)?.sync_all()).map_err(Error::io(&path))
            }
        }
    }
}
