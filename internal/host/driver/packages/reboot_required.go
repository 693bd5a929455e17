package packages

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// These files are in /run, so that they survive a restart of the agent and the end of a rollout, but
// not a reboot.
const (
	// installedFile exists once a patch has run package scripts.
	installedFile = "run/muster-patch/installed"
	// survivorsFile lists the IDs of the causes for a reboot that were still there after a patch rebooted the machine.
	survivorsFile = "run/muster-patch/survived"
)

// A rebootCause is one reason why the machine needs a reboot.
type rebootCause struct {
	id   string // identifies the cause in saved state
	text string
}

// rebootCauses returns why the machine needs a reboot to put installed software into effect. The
// argument is the release of the running kernel.
func (p *Driver) rebootCauses(kernel string) (causes []rebootCause) {
	if newer := p.newerKernel(kernel); newer != "" {
		causes = append(causes, kernelCause(newer))
	}
	if p.exists("run/reboot-required") {
		by, _ := os.ReadFile(filepath.Join(p.root, "run/reboot-required.pkgs"))
		names := slices.Compact(slices.Sorted(strings.FieldsSeq(string(by))))
		text := strings.TrimSuffix("/run/reboot-required exists: "+listNames(names), ": ")
		causes = append(causes, rebootCause{"required=" + strings.Join(names, ","), text})
	}
	if p.exists(installedFile) {
		causes = append(causes, rebootCause{"installed", "updates were installed since the last boot"})
	}
	return causes
}

func kernelCause(release string) rebootCause {
	return rebootCause{"kernel=" + release, "kernel " + release + " is installed"}
}

// rebootReasons returns the texts of rebootCauses.
func (p *Driver) rebootReasons(kernel string) (reasons []string) {
	for _, cause := range p.rebootCauses(kernel) {
		reasons = append(reasons, cause.text)
	}
	return reasons
}

// rebootCauseIDs returns the IDs of rebootCauses.
func (p *Driver) rebootCauseIDs(kernel string) (ids []string) {
	for _, cause := range p.rebootCauses(kernel) {
		ids = append(ids, cause.id)
	}
	return ids
}

func (p *Driver) exists(name string) bool {
	_, err := os.Stat(filepath.Join(p.root, name))
	return err == nil
}

// noteForThisBoot writes the given lines to installedFile or survivorsFile, where they last until the
// next reboot.
func (p *Driver) noteForThisBoot(name string, lines ...string) error {
	path := filepath.Join(p.root, name)
	err := os.MkdirAll(filepath.Dir(path), 0o755)
	if err == nil {
		err = os.WriteFile(path, []byte(strings.Join(lines, "\n")), 0o644)
	}
	if err != nil {
		return fmt.Errorf("it cannot record whether it needs a reboot: %w", err)
	}
	return nil
}

// survivingCauses returns the IDs of the causes for a reboot that the reboot of an earlier patch did not remove.
func (p *Driver) survivingCauses() []string {
	text, _ := os.ReadFile(filepath.Join(p.root, survivorsFile)) // it is usually missing
	survivors := strings.Split(string(text), "\n")
	ids := p.rebootCauseIDs(runningKernel())
	return slices.DeleteFunc(ids, func(id string) bool { return !slices.Contains(survivors, id) })
}

// dueReboot returns why this rollout should reboot the machine, or "". It leaves out the reasons that an
// earlier reboot did not remove.
func (r *patchRun) dueReboot() string {
	var reasons []string
	for _, cause := range r.rebootCauses(runningKernel()) {
		if !slices.Contains(r.plan.Survivors, cause.id) {
			reasons = append(reasons, cause.text)
		}
	}
	return strings.Join(reasons, "; ")
}

// survivorNotes returns a note for api.OrderResult.Skipped about each reason for a reboot that an earlier
// reboot did not remove.
func (r *patchRun) survivorNotes() (notes []string) {
	for _, cause := range r.rebootCauses(runningKernel()) {
		if slices.Contains(r.plan.Survivors, cause.id) {
			notes = append(notes, "what a reboot did not resolve ("+cause.text+"; remove the cause, and run muster machine reboot)")
		}
	}
	return notes
}

// verifyReboot confirms that the updates are still installed after a reboot, and are now in effect. If the
// machine has booted an old kernel, it returns an error, unless an earlier rollout already failed for that.
// Any other reason for a reboot that is still present is not an error. Such reasons are recorded, so that
// they are reported and cause no further reboot.
func (r *patchRun) verifyReboot() error {
	if r.plan.Rollout == "" { // the plan that was saved before the reboot is gone
		return errors.New("its reboot undid its updates; it must keep its root file system and its image")
	}
	if r.exists(installedFile) {
		return errors.New("its reboot did not put the updates into effect, because it kept /run; reboot it fully")
	}
	kernel := runningKernel()
	survivors := r.rebootCauseIDs(kernel)
	if err := r.noteForThisBoot(survivorsFile, survivors...); err != nil {
		return err
	}
	if newer := r.newerKernel(kernel); newer != "" && !slices.Contains(r.plan.Survivors, kernelCause(newer).id) {
		return fmt.Errorf("it returned with kernel %s instead of %s; check the boot loader's default entry, "+
			"that /boot is mounted, and that no hypervisor or boot server supplies the kernel", kernel, newer)
	}
	if err := r.verifyVersions(nil); err != nil {
		return err
	}
	r.plan.Survivors = survivors
	return r.savePlan()
}
