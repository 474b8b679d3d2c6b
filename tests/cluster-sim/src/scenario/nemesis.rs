//! Injects the planned faults. Each is a future that chooses its victims, breaks them, waits, and repairs them.

mod hosts;
mod injection;
mod members;
mod network;
mod overload;
mod store_outage;

use anyhow::{Context as _, Result};
use tokio::time::sleep;

pub(super) use self::injection::MASTER_UNNOTICED_MAX;
use self::injection::{Injection, Shared};
use super::context::Context;
use super::plan::{Kind, PlannedFault};
use super::workload;

/// Injects faults that may overlap.
pub(super) struct Nemesis<'a> {
    context: &'a Context,
    shared: Shared,
}

impl<'a> Nemesis<'a> {
    pub(super) fn new(context: &'a Context) -> Nemesis<'a> {
        Nemesis { context, shared: Shared::default() }
    }

    /// Waits for the time of `planned`, and returns once the fault is over.
    pub(super) async fn inject(&self, planned: &PlannedFault) -> Result<()> {
        sleep(planned.at).await;
        let mut fault = Injection::new(self.context, &self.shared, planned);
        // Defects hide where a fault interrupts work, so half of the faults closely follow a change.
        if fault.random.bool() {
            Box::pin(workload::change(self.context, &mut fault.random.fork())).await;
            sleep(fault.milliseconds(0..40)).await;
        }
        Box::pin(apply(planned.kind, &mut fault))
            .await
            .with_context(|| format!("failed to inject fault {}", planned.number))
    }
}

async fn apply(kind: Kind, fault: &mut Injection<'_>) -> Result<()> {
    match kind {
        Kind::IsolateMaster => network::isolate_master(fault).await,
        Kind::IsolateWorker => network::isolate_worker(fault).await,
        Kind::Split => network::split(fault).await,
        Kind::LoseQuorum => network::lose_quorum(fault).await,
        Kind::CutLink => network::cut_link(fault).await,
        Kind::Delay => network::delay(fault).await,
        Kind::Hold => network::hold(fault).await,
        Kind::HeavyTail => network::heavy_tail(fault).await,
        Kind::ThinLink => network::thin_link(fault).await,
        Kind::Reset => network::reset(fault).await,
        Kind::Kill | Kind::Restart | Kind::PowerCut => hosts::stop(fault, kind).await?,
        Kind::Pause | Kind::PauseWorker => hosts::pause(fault, kind).await,
        Kind::Stutter => hosts::stutter(fault).await,
        Kind::KillChild => hosts::kill_child(fault).await,
        Kind::StaleControllers => hosts::stale_controllers(fault).await,
        Kind::HungControllers => hosts::hung_controllers(fault).await,
        Kind::ClockJump => hosts::clock_jump(fault).await?,
        Kind::SlowCpu => hosts::slow_cpu(fault).await,
        Kind::SlowDisk | Kind::FullDisk | Kind::DiskError => hosts::break_disk(fault, kind).await,
        Kind::Corrupt => members::corrupt(fault).await?,
        Kind::Wipe => members::wipe(fault).await?,
        Kind::Replace => members::replace(fault).await?,
        Kind::ExtraMaster => members::extra_master(fault).await?,
        Kind::CloneWorker => members::clone_worker(fault).await?,
        Kind::CloneMaster => members::clone_master(fault).await?,
        Kind::StoreOutage => store_outage::stop_writes(fault).await,
        Kind::Overload => Box::pin(overload::flood(fault)).await?,
    }
    Ok(())
}
