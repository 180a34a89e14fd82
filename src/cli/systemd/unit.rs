//! The settings of `annulus.service`, including an operator's overrides.
//!
//! Invariant: the settings keep their order, because an empty value clears the earlier ones.

use std::path::PathBuf;

use super::systemctl;

pub(crate) const NAME: &str = "annulus.service";

/// Prefixes of the settings that decide what a process may do. The others concern its life cycle, and some of those
/// would disturb a running service if a second unit had them too.
const CONTEXT_PREFIXES: &str = "Allowed Ambient AppArmor Bind CPU Capability Device Environment Group IO IPAddress \
    Inaccessible Limit LockPersonality LogsDirectory Memory NUMA NetworkNamespace Nice NoNewPrivileges Private Proc \
    Protect Read Restrict Root SELinux Slice SocketBind StateDirectory SupplementaryGroups SystemCall Tasks \
    TemporaryFileSystem UMask UnsetEnvironment User WorkingDirectory";
/// Gives `/var/lib/annulus` to the service's user. No other command of the unit is known to be harmless.
const PREPARE_COMMAND: &str = "-+/usr/lib/annulus/service-hook before-start";

/// The names and values in the section `[Service]`.
pub(crate) struct ServiceUnit(Vec<(String, String)>);

impl ServiceUnit {
    /// `None` unless the service is installed.
    pub(crate) fn load() -> Option<ServiceUnit> {
        systemctl(["cat", NAME]).map(|text| ServiceUnit::parse(&text))
    }

    fn parse(text: &str) -> ServiceUnit {
        let lines =
            Vec::from_iter(text.lines().map(str::trim).filter(|it| !it.starts_with(['#', ';'])));
        let (mut settings, mut is_service) = (Vec::new(), false);
        for line in lines.join("\n").replace("\\\n", " ").lines() {
            if line.starts_with('[') {
                is_service = line == "[Service]";
            } else if is_service && let Some((name, value)) = line.split_once('=') {
                settings.push((name.trim().to_owned(), value.trim().to_owned()));
            }
        }
        ServiceUnit(settings)
    }

    /// The words of the command that starts the node.
    pub(crate) fn command(&self) -> Option<Vec<String>> {
        shlex::split(&self.0.iter().rfind(|(name, _)| name == "ExecStart")?.1)
    }

    /// The configuration file in that command.
    pub(crate) fn config_file(&self) -> Option<PathBuf> {
        let command = self.command()?;
        let words = command.iter().flat_map(|it| it.splitn(2, '='));
        words.skip_while(|it| *it != "--config").nth(1).map(PathBuf::from)
    }

    /// The assignments that give another unit the same user, limits and sandbox. `None` if they depend on the name of
    /// the unit, as specifiers and credentials do.
    pub(crate) fn context(&self) -> Option<Vec<String>> {
        let mut context = Vec::new();
        for (name, value) in &self.0 {
            let is_copied = CONTEXT_PREFIXES.split(' ').any(|it| name.starts_with(it))
                || (name == "ExecStartPre" && ["", PREPARE_COMMAND].contains(&value.as_str()));
            let has_specifier = value.trim_end_matches('%').contains('%');
            if name.contains("Credential") || (has_specifier && (is_copied || name == "ExecStart"))
            {
                return None;
            }
            context.extend(is_copied.then(|| format!("{name}={value}")));
        }
        Some(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packaged_with(overrides: &str) -> ServiceUnit {
        let packaged = include_str!("../../../tuning/package/annulus.service");
        ServiceUnit::parse(&format!("{packaged}\n# override.conf\n[Service]\n{overrides}"))
    }

    #[test]
    fn context_includes_overrides_but_not_the_life_cycle() {
        let unit = packaged_with(
            "RuntimeDirectory=a\nExecStartPre=/bin/mkfs\n CPUQuota = 50%\n[Unit]\nUser=x",
        );
        let context = unit.context().unwrap();
        assert_eq!(
            context[..2],
            [format!("ExecStartPre={PREPARE_COMMAND}"), "User=annulus".into()]
        );
        assert_eq!(context[context.len() - 2..], ["RestrictSUIDSGID=yes", "CPUQuota=50%"]);
        assert_eq!(packaged_with("Environment=ANNULUS_ADVERTISE=%H").context(), None);
    }

    #[test]
    fn configuration_file_is_that_of_the_last_command() {
        assert_eq!(packaged_with("").config_file(), Some("/etc/annulus.toml".into()));
        let unit = packaged_with("ExecStart=\nExecStart=annulus serve \\\n# why\n '--config=/a b'");
        assert_eq!(unit.config_file(), Some("/a b".into()));
    }

    proptest::proptest! {
        #[test]
        fn any_override_is_parsed(text in "(ExecStart=|--config|[\\[\\]\\\\\n#%'= é]){0,30}") {
            let unit = packaged_with(&text);
            let _ = (unit.context(), unit.config_file());
        }
    }
}
