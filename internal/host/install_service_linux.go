package host

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"

	"muster.internal/internal/sys/atomicfile"
	"muster.internal/packaging"
)

const (
	agentUnit    = "muster-host.service"
	localUnitDir = "/etc/systemd/system"
)

// plainPath matches the paths that need no quoting in a unit or in a shell command.
var plainPath = regexp.MustCompile(`^/[A-Za-z0-9/._+-]+$`)

// installServiceCommand implements "muster-host install-service". It installs, enables and starts the agent's
// systemd units for a program that was unpacked from the tarball, as installing a package would.
func installServiceCommand(ctx context.Context, e *env) error {
	if err := e.parseFlags("install-service", nil); err != nil {
		return err
	}
	program, err := os.Executable()
	if err != nil {
		return err
	}
	if err := checkServiceInstall("/", program); err != nil {
		return fmt.Errorf("cannot install %s: %w", agentUnit, err)
	}
	for name, text := range agentUnits(program) {
		if err := atomicfile.Replace(filepath.Join(localUnitDir, name), []byte(text), 0o644); err != nil {
			return fmt.Errorf("cannot install %s: %w", agentUnit, err)
		}
	}
	for _, args := range [][]string{{"daemon-reload"}, {"enable", "--now", agentUnit}} {
		if out, err := exec.CommandContext(ctx, "systemctl", args...).CombinedOutput(); err != nil {
			return fmt.Errorf("systemctl %s failed: %w: %s", strings.Join(args, " "), err, strings.TrimSpace(string(out)))
		}
	}
	return e.print(map[string]string{"unit": agentUnit, "program": program}, func(io.Writer) {
		e.logf("%s is enabled and started; it runs %s", agentUnit, program)
	})
}

// checkServiceInstall returns an error if the executable at the given path must not be installed as the
// agent's service. The argument root is the system's root directory, normally "/".
func checkServiceInstall(root, program string) error {
	for _, dir := range []string{"usr/lib/systemd/system", "lib/systemd/system"} {
		if _, err := os.Stat(filepath.Join(root, dir, agentUnit)); err == nil {
			return fmt.Errorf("a package or an image already provides it; run systemctl enable --now %s", agentUnit)
		}
	}
	if _, err := os.Stat(filepath.Join(root, "run/systemd/system")); err != nil {
		return fmt.Errorf("systemd is not running; "+
			"have your service manager run %s run --supervised, and restart it whenever it exits", program)
	}
	if !plainPath.MatchString(program) {
		return fmt.Errorf("the path %q has special characters; move the program to /usr/local/bin", program)
	}
	info, err := os.Stat(filepath.Join(root, program))
	if err != nil {
		return err
	}
	const writableByGroupOrOthers = 0o022
	if info.Sys().(*syscall.Stat_t).Uid != 0 || info.Mode()&writableByGroupOrOthers != 0 {
		return fmt.Errorf("users other than root can change %s; unpack it as root into /usr/local/bin", program)
	}
	return nil
}

// agentUnits returns the agent's systemd units by name. They are those of the package, adapted to an agent
// whose executable is at the path program.
func agentUnits(program string) map[string]string {
	// The rollback command runs from a saved copy of the agent, so it must be told which file to restore.
	rollback := provenFile + " rollback"
	r := strings.NewReplacer(installedProgram, program, rollback, rollback+" --program "+program)
	return map[string]string{
		agentUnit:                      r.Replace(packaging.HostUnit),
		"muster-host-rollback.service": r.Replace(packaging.RollbackUnit),
		"muster-host-rollback.timer":   packaging.RollbackTimer,
	}
}
