//! Warnings for the volumes of a pod. The upstream counterpart is `pkg/api/pod/warnings.go`.

use crate::core::persistent_volume_claim::claim_spec_warnings;
use crate::field_ref::FieldRef;

/// The number of files of one volume that are compared with each other.
const COMPARED_FILES_MAX: usize = 256;
/// The number of overlaps that are reported for one volume.
const OVERLAPS_MAX: usize = 16;

/// The removed in-tree plugins: the field, its name in the warning, and its state.
const REMOVED_PLUGINS: [(&str, &str, &str); 9] = [
    ("photonPersistentDisk", "photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("gitRepo", "gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "storageOS", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "rbd", "deprecated in v1.28, non-functional in v1.31+"),
];

/// Warns if a pod's volume or the spec of a PersistentVolume uses a removed plugin.
pub(crate) fn removed_plugin_warning(volume: &FieldRef<'_>) -> Option<String> {
    let (_, name, state) = REMOVED_PLUGINS.iter().find(|(field, ..)| !volume.value[field].is_null())?;
    Some(format!("{}: {state}", volume.path.child(name)))
}

/// Returns the warnings for one volume of a pod.
pub(crate) fn volume_warnings(volume: &FieldRef<'_>) -> Vec<String> {
    let mut warnings = Vec::from_iter(removed_plugin_warning(volume));
    let name = volume.get("name").text();
    let mut files = Vec::new();
    let mut described = "Projected".to_owned();
    for (kind, source) in volume.entries() {
        match kind {
            "ephemeral" => {
                warnings.extend(claim_spec_warnings(&volume.get2(kind, "volumeClaimTemplate").get("spec")))
            }
            "configMap" | "secret" | "downwardAPI" => {
                described = describe(kind, &source);
                files.extend(paths(&source).map(|path| (path, String::new())));
            }
            "projected" => {
                for projection in source.get("sources").items() {
                    match projection.entries().first() {
                        Some((kind, source)) => {
                            let origin = format!(" ({})", describe(kind, source));
                            files.extend(
                                paths(source)
                                    .map(|path| (path, origin.clone()))
                                    .take(COMPARED_FILES_MAX - files.len()),
                            );
                        }
                        None => warnings.push(format!("volume {name:?} (Projected) has no sources provided")),
                    }
                }
            }
            _ => {}
        }
    }
    let pairs = files
        .iter()
        .enumerate()
        .flat_map(|(index, file)| files[..index].iter().map(move |earlier| (file, earlier)));
    let overlaps = pairs.filter(|(file, earlier)| contains(file.0, earlier.0) || contains(earlier.0, file.0));
    warnings.extend(overlaps.take(OVERLAPS_MAX).map(|((path, origin), (other, other_origin))| {
        format!(
            "volume {name:?} ({described}): overlapping paths: {path:?}{origin} with {other:?}{other_origin}"
        )
    }));
    warnings
}

fn describe(kind: &str, source: &FieldRef<'_>) -> String {
    let name = [source.get("name").text(), source.get("secretName").text()].concat();
    let name = &name[..name.floor_char_boundary(apimachinery::names::DNS_SUBDOMAIN_MAX)];
    match kind {
        "configMap" => format!("ConfigMap {name:?}"),
        "secret" => format!("Secret {name:?}"),
        "downwardAPI" => "DownwardAPI".to_owned(),
        _ => "ServiceAccountToken".to_owned(),
    }
}

/// Returns the paths of the files that a source names explicitly.
fn paths<'a>(source: &FieldRef<'a>) -> impl Iterator<Item = &'a str> + use<'a> {
    let files = source.get("items").items().into_iter().chain([source.clone()]);
    files
        .map(|file| file.get("path").text().trim_end_matches('/'))
        .filter(|path| !path.is_empty())
        .take(COMPARED_FILES_MAX)
}

fn contains(directory: &str, path: &str) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
