//! Image garbage: images that no container uses go when the disk is fuller than a threshold.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use k8s_cri::v1 as cri;
use tokio::time::Instant;

use crate::containerd::pause::PAUSE_IMAGE;
use crate::node::reference;
use crate::pods::execute::Node;
use crate::stats::FileSystem;

/// How often is looked, as upstream.
const LOOK: Duration = Duration::from_secs(300);

/// When each image was first seen and last used. Bounded by the images there are.
#[derive(Default)]
pub(crate) struct ImageUse {
    records: Mutex<HashMap<String, Record>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Record {
    first_seen: Instant,
    last_used: Option<Instant>,
}

/// An image that may go, as the choice sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Candidate {
    id: String,
    bytes: u64,
    record: Record,
}

/// Looks for garbage for ever.
pub(crate) async fn keep(node: Arc<Node>) {
    loop {
        // Also notes what is used: what was used last goes last.
        let candidates = candidates(&node).await;
        let config = &node.config;
        let disk = FileSystem::of(&config.root_dir);
        if let Some(to_free) = to_free(&disk, config.image_gc_high_percent, config.image_gc_low_percent) {
            let freed = free(&node, candidates, to_free).await;
            if freed < to_free {
                let about = reference(&config.node_name);
                node.events.warning(about, "FreeDiskSpaceFailed", still_full(&disk, freed));
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Removes every image that nobody uses. True: there was one.
pub(crate) async fn drop_unused(node: &Node) -> bool {
    let all = candidates(node).await;
    free(node, all, u64::MAX).await > 0
}

/// How much has to go, if the disk is fuller than the higher threshold. Pure.
fn to_free(disk: &FileSystem, high_percent: u8, low_percent: u8) -> Option<u64> {
    let capacity = disk.capacity_bytes;
    if capacity == 0 || high_percent >= 100 {
        return None;
    }
    if used_percent(disk) < u64::from(high_percent) {
        return None;
    }
    let wanted = capacity / 100 * u64::from(100 - low_percent.min(100));
    Some(wanted.saturating_sub(disk.available_bytes)).filter(|bytes| *bytes > 0)
}

fn used_percent(disk: &FileSystem) -> u64 {
    100 - disk.available_bytes.saturating_mul(100) / disk.capacity_bytes.max(1)
}

/// What upstream says of a disk that stays too full.
fn still_full(disk: &FileSystem, freed: u64) -> String {
    let (mut size, mut unit) = (disk.capacity_bytes as f64 / 1024.0, "KiB");
    for larger in ["MiB", "GiB", "TiB"] {
        if size >= 1024.0 {
            (size, unit) = (size / 1024.0, larger);
        }
    }
    format!(
        "Insufficient free disk space on the node's image filesystem ({}% of {size:.1} {unit} used). Failed to free \
         sufficient space by deleting unused images (freed {freed} bytes). Investigate disk usage, as it could be \
         used by active images, logs, volumes, or other data.",
        used_percent(disk)
    )
}

/// The images to remove: those that were not used for longest, until it is enough. One that was seen first a moment
/// ago may be about to be used. Pure.
fn choose(mut candidates: Vec<Candidate>, to_free: u64, age_min: Duration, now: Instant) -> Vec<Candidate> {
    candidates.retain(|candidate| now.duration_since(candidate.record.first_seen) >= age_min);
    candidates.sort_by_key(|candidate| {
        (candidate.record.last_used, candidate.record.first_seen, candidate.id.clone())
    });
    let mut freed = 0;
    candidates
        .into_iter()
        .take_while(|candidate| {
            let needed = freed < to_free;
            freed += candidate.bytes;
            needed
        })
        .collect()
}

/// The images that no container refers to.
async fn candidates(node: &Node) -> Vec<Candidate> {
    let (images, containers) = match (node.cri.images().await, node.cri.containers(&[]).await) {
        (Ok(images), Ok(containers)) => (images, containers),
        (Err(error), _) | (_, Err(error)) => {
            tracing::debug!(%error, "images and their users are not known");
            return Vec::new();
        }
    };
    let of_volumes = node.volume_images().await;
    let used: BTreeSet<&str> = containers
        .iter()
        .flat_map(|container| {
            let image = container.image.as_ref().map(|image| image.image.as_str());
            image.into_iter().chain([container.image_ref.as_str()])
        })
        .chain(of_volumes.iter().map(String::as_str))
        .collect();
    let names = |image: &cri::Image| -> bool {
        let mut names = image.repo_tags.iter().chain(&image.repo_digests).chain([&image.id]);
        names.any(|name| used.contains(name.as_str()))
    };
    let is_pause = |image: &cri::Image| image.repo_tags.iter().any(|tag| tag == PAUSE_IMAGE);
    let now = Instant::now();
    let mut records = node.image_use.records.lock().unwrap_or_else(PoisonError::into_inner);
    records.retain(|id, _| images.iter().any(|image| image.id == *id));
    let mut candidates = Vec::new();
    for image in &images {
        let record = records.entry(image.id.clone()).or_insert(Record { first_seen: now, last_used: None });
        if names(image) {
            record.last_used = Some(now);
        } else if !image.pinned && !is_pause(image) {
            candidates.push(Candidate { id: image.id.clone(), bytes: image.size, record: *record });
        }
    }
    candidates
}

/// Removes images until so many bytes are free, and returns how many they took.
async fn free(node: &Node, candidates: Vec<Candidate>, to_free: u64) -> u64 {
    let mut freed = 0;
    for image in choose(candidates, to_free, node.config.image_gc_age_min, Instant::now()) {
        match node.cri.remove_image(&image.id).await {
            Ok(()) => {
                tracing::info!(image = image.id, bytes = image.bytes, "an unused image was removed");
                freed += image.bytes;
            }
            Err(error) => tracing::warn!(%error, image = image.id, "an unused image cannot be removed"),
        }
    }
    freed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_disk_above_the_threshold_is_freed_down_to_the_lower_one() {
        let disk = |available| FileSystem {
            capacity_bytes: 1000,
            available_bytes: available,
            ..FileSystem::default()
        };
        assert_eq!(to_free(&disk(160), 85, 80), None);
        assert_eq!(to_free(&disk(150), 85, 80), Some(50));
        assert_eq!(to_free(&disk(0), 85, 80), Some(200));
        assert_eq!(to_free(&disk(0), 100, 80), None, "100 switches it off");
        let disk = FileSystem { capacity_bytes: 20 << 30, available_bytes: 2 << 30, ..FileSystem::default() };
        let told = still_full(&disk, 7);
        assert!(told.contains("(90% of 20.0 GiB used)") && told.contains("(freed 7 bytes)"), "{told}");
    }

    #[test]
    fn what_was_not_used_for_longest_goes_first() {
        let now = Instant::now() + Duration::from_secs(10_000);
        let image = |id: &str, first: u64, used: Option<u64>| Candidate {
            id: id.to_owned(),
            bytes: 100,
            record: Record {
                first_seen: now - Duration::from_secs(first),
                last_used: used.map(|used| now - Duration::from_secs(used)),
            },
        };
        let all = vec![
            image("used", 900, Some(10)),
            image("long-ago", 900, Some(800)),
            image("never", 900, None),
            image("young", 60, None),
        ];
        let chosen = |bytes| -> Vec<String> {
            let age_min = Duration::from_secs(120);
            choose(all.clone(), bytes, age_min, now).into_iter().map(|image| image.id).collect()
        };
        assert_eq!(chosen(150), ["never", "long-ago"]);
        assert_eq!(chosen(1000), ["never", "long-ago", "used"]);
    }
}
