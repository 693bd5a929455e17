package packages

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// needsReboot matches the services that other services, sessions or mounts do not outlive.
const needsReboot pattern = `^(dbus.*|systemd-logind|systemd-networkd|networking|NetworkManager|ifup@.*|docker|containerd|podman.*|` +
	`virtlo(ck|g)d|iscsid|multipathd|zfs.*|cloud-.*|apt-daily.*|dnf-automatic.*|muster-host)\.service$`

// restartOutdated restarts the services that run replaced code, or that isUpdated selects.
// If that would not or did not put everything into effect, it returns the reason for a reboot.
func (r *patchRun) restartOutdated(isUpdated func(runningService) bool) (restarted int, reboot string, err error) {
	kernel := runningKernel()
	remaining := func() string { return strings.Join(r.rebootReasons(kernel), "; ") }
	if _, err := os.Stat(filepath.Join(r.root, "run/systemd/system")); err != nil || len(r.bootReasons(kernel)) > 0 {
		return 0, remaining(), nil
	}
	if out, err := r.run(r.manager, []string{"systemctl", "daemon-reload"}); err != nil {
		return 0, "", explainPatchFailure("reload systemd", err, out)
	}
	running, err := r.runningServices()
	if err != nil {
		return 0, "", err
	}
	var units []string
	for _, pid := range r.outdatedProcessIDs() {
		unit := serviceOf(readProc(pid + "/cgroup"))
		if !running[unit].restartable {
			if reboot = remaining(); reboot != "" { // otherwise the process has just ended
				return 0, reboot, nil
			}
			continue
		}
		units = append(units, unit)
	}
	for unit, s := range running {
		if !isUpdated(s) {
			continue
		}
		if !s.restartable {
			return 0, unit + " was updated, and restarting it is not safe", nil
		}
		units = append(units, unit)
	}
	if units = slices.Compact(slices.Sorted(slices.Values(units))); len(units) > 0 {
		if out, err := r.run(r.manager, append([]string{"systemctl", "try-restart", "--"}, units...)); err != nil {
			return 0, "", explainPatchFailure("restart its services", err, out)
		}
	}
	return len(units), remaining(), nil
}

// A runningService is a service that has a main process.
type runningService struct {
	name, file  string // of the unit, and of its file
	restartable bool
}

// isAmong reports whether paths has the service's unit file. A package may have it in /lib, and systemd in /usr/lib.
func (s runningService) isAmong(paths []string) bool {
	return slices.ContainsFunc(paths, func(path string) bool { return strings.HasSuffix(path, "/systemd/system/"+s.file) })
}

// restartsOnUpdate reports whether a service is declared to restart on a change of an updated package.
func (r *patchRun) restartsOnUpdate(s runningService) bool {
	return slices.ContainsFunc(r.declaration.Resources, func(d resource.Resource) bool {
		return d.Service != nil && resource.UnitName(d.Service.Name) == s.name &&
			slices.ContainsFunc(r.plan.Updates, func(u api.PackageUpdate) bool {
				return slices.Contains(d.Service.RestartOn, resource.NewRef(resource.KindPackage, u.Name))
			})
	})
}

func (r *patchRun) runningServices() (map[string]runningService, error) {
	out, err := r.run(r.manager, []string{"systemctl", "show", "--property=Id,Type,MainPID,FragmentPath,RefuseManualStart,RefuseManualStop,Transient", "*.service"})
	if err != nil {
		return nil, fmt.Errorf("it cannot list its services: %w", explainFailure(err, out))
	}
	all := map[string]runningService{}
	for block := range strings.SplitSeq(out, "\n\n") {
		is := map[string]string{}
		for line := range strings.Lines(block) {
			name, value, _ := strings.Cut(strings.TrimSpace(line), "=")
			is[name] = value
		}
		if is["MainPID"] != "0" && is["Id"] != "" {
			isDaemon := is["Type"] != "oneshot" && is["Transient"] == "no" && is["RefuseManualStart"] == "no" && is["RefuseManualStop"] == "no"
			all[is["Id"]] = runningService{is["Id"], filepath.Base(is["FragmentPath"]), isDaemon && !needsReboot.matches(is["Id"])}
		}
	}
	return all, nil
}

// serviceOf returns the system service in the content of /proc/PID/cgroup, or "".
func serviceOf(cgroups string) string {
	if match := regexp.MustCompile(`(?m):/system\.slice/(?:[^/\n]+\.slice/)*([^/\n]+\.service)(/|$)`).FindStringSubmatch(cgroups); match != nil {
		return match[1]
	}
	return ""
}
