//! The kinds of findings. `cargo xtask docs` lists them in `docs/reference/findings.md`, which explains each.

/// The urgency of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// Service has stopped, or data is at risk.
    Critical,
    /// An operator should act.
    Warning,
    /// The cluster resolves the problem by itself.
    Info,
}

impl Severity {
    /// Returns the name in responses and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
            Severity::Info => "info",
        }
    }
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $list:ident { $($kind:ident = $name:literal, $severity:ident;)* })*) => {
        /// The kinds of findings that this release reports. Responses have the names, so that later releases can add kinds.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum FindingKind {
            $($(#[doc = $name] $kind,)*)*
        }

        impl FindingKind {
            $($(#[$doc])* pub const $list: &[FindingKind] = &[$(FindingKind::$kind),*];)*

            /// Returns the stable name in responses, events and metrics.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $($(FindingKind::$kind => $name,)*)*
                }
            }

            /// Returns the usual severity.
            #[must_use]
            pub const fn severity(self) -> Severity {
                match self {
                    $($(FindingKind::$kind => Severity::$severity,)*)*
                }
            }
        }
    };
}

kinds! {
    /// The kinds in the `findings` of `/v1/status`.
    PROBLEMS {
        CoordinatorsUnreachable = "coordinators_unreachable", Critical;
        NoQuorum = "no_quorum", Critical;
        NodeDown = "node_down", Warning;
        ServiceDown = "service_down", Warning;
        ServiceRestarting = "service_restarting", Warning;
        CpuStarved = "cpu_starved", Warning;
        Recovering = "recovering", Info;
        RecoveryStalled = "recovery_stalled", Critical;
        ShardUnavailable = "shard_unavailable", Critical;
        DataAtRisk = "data_at_risk", Critical;
        ConfigTeamUnavailable = "config_team_unavailable", Critical;
        GatewayCutOff = "gateway_cut_off", Critical;
        ImportUnfinished = "import_unfinished", Critical;
        ImportUnfenced = "import_unfenced", Critical;
        ReplicaDamaged = "replica_damaged", Critical;
        DiskFull = "disk_full", Warning;
        NodeImpaired = "node_impaired", Warning;
        LogBehind = "log_behind", Warning;
        Overloaded = "overloaded", Warning;
        SlowRequests = "slow_requests", Warning;
        UnderReplicated = "under_replicated", Warning;
        Waiting = "waiting", Info;
        Certificate = "certificate", Warning;
        Issuer = "issuer", Warning;
        GatewayOpen = "gateway_open", Warning;
        ReadOnly = "read_only", Warning;
        QuotaReached = "quota_reached", Warning;
        BackupFailing = "backup_failing", Warning;
        BackupBehind = "backup_behind", Warning;
        BackupInterrupted = "backup_interrupted", Warning;
        HistoryHeld = "history_held", Warning;
        BackupStarting = "backup_starting", Info;
        Restoring = "restoring", Info;
        RestoreFailing = "restore_failing", Warning;
        StandbyFailing = "standby_failing", Warning;
        StandbyBehind = "standby_behind", Warning;
        StandbyLoading = "standby_loading", Info;
        StandbyDiffers = "standby_differs", Warning;
        Switching = "switching", Info;
        PrimaryReplaced = "primary_replaced", Critical;
        PrimaryUnfenced = "primary_unfenced", Critical;
        StandbySilent = "standby_silent", Warning;
        FollowLoading = "follow_loading", Info;
        FollowFailing = "follow_failing", Warning;
        FollowDiffers = "follow_differs", Warning;
        EtcdChanged = "etcd_changed", Critical;
    }
    /// The kinds in the `notices` of `/v1/status`, which are advice about something that is no fault.
    NOTICES {
        Draining = "draining", Info;
        Drained = "drained", Info;
        SingleCopy = "single_copy", Info;
        RemovedNodeRunning = "removed_node_running", Warning;
        FewCoordinators = "few_coordinators", Info;
        FormatLevel = "format_level", Info;
        LongVersions = "long_versions", Warning;
        ClusterOpen = "cluster_open", Warning;
    }
}
