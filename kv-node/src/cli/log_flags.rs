//! etcd's flags for the format and destination of log output. The `quorate` binary applies them.

/// Log flags. Their values are not checked here, because a node starts even if it cannot use them,
/// and warns.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct LogArgs {
    /// Format of log lines: console for text, or json for objects with etcd's fields [default:
    /// console]
    #[arg(long, env = "QUORATE_LOG_FORMAT", value_name = "FORMAT")]
    pub log_format: Option<String>,
    /// With zap, the default of --log-format is json, as in etcd
    #[arg(long, hide = true)]
    pub logger: Option<String>,
    /// Where to log: stderr, stdout or files [default: stderr]
    #[arg(
        long,
        env = "QUORATE_LOG_OUTPUTS",
        value_name = "OUTPUT,…",
        value_delimiter = ','
    )]
    pub log_outputs: Vec<String>,
    /// Rotate a file in --log-outputs once it is full
    #[arg(
        long,
        env = "QUORATE_ENABLE_LOG_ROTATION",
        num_args = 0..=1,
        require_equals = true,
        default_value_t = false,
        default_missing_value = "true"
    )]
    pub enable_log_rotation: bool,
    /// Size of a full log file in MiB, and how many old files to keep for how many days; 0 for no
    /// limit on old files [default: {"maxsize": 100, "maxbackups": 0, "maxage": 0}]
    #[arg(long, env = "QUORATE_LOG_ROTATION_CONFIG_JSON", value_name = "JSON")]
    pub log_rotation_config_json: Option<String>,
}
