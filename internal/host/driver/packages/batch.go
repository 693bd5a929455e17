package packages

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// A batchRun changes one batch of packages.
type batchRun struct {
	*Driver
	manager   *manager
	mayChange map[string]bool // the names of the declared packages that the agent allows to change
	causes    agent.PackageErrors
	// busyErr is set once the package manager has stayed locked, or the driver was canceled. It is the
	// cause for all remaining packages.
	busyErr error
}

// Change installs, upgrades, downgrades or removes the packages in batch, in one transaction if it can.
// It changes a package in optional only if the batch needs that. A removed package keeps its
// configuration files. The error is an agent.PackageErrors, unless the package manager is unusable.
func (p *Driver) Change(batch, optional []*resource.Resource) error {
	m, err := p.findManager()
	if err != nil {
		return err
	}
	b := &batchRun{Driver: p, manager: m, mayChange: map[string]bool{}, causes: agent.PackageErrors{}}
	for _, r := range slices.Concat(batch, optional) {
		b.mayChange[r.Package.Name] = true
	}
	var targets []packageRule
	for _, r := range batch {
		if r.Absent && r.Ref() == resource.AgentPackage {
			b.causes[r.Ref()] = errors.New("the agent cannot remove its own package; retire the node first")
			delete(b.mayChange, r.Package.Name)
		} else {
			targets = append(targets, p.newRule(r.Package, r.Absent))
		}
	}
	if err := b.changeAll(targets); err != nil {
		return err
	}
	if len(b.causes) > 0 {
		return b.causes
	}
	return nil
}

// changeAll changes the targets together. If some remain, it repeats that for each half of them, so
// that a package which cannot be changed ends up alone, with its own cause, and holds back no other.
// It returns an error only if it cannot list the installed packages.
func (b *batchRun) changeAll(targets []packageRule) error {
	if len(targets) == 1 {
		if _, err := b.change(targets); err != nil {
			b.fail(targets[0], err)
		}
		return nil
	}
	if len(targets) == 0 {
		return nil
	}
	if err := b.loadInstalled(); err != nil {
		return err
	}
	for _, transaction := range b.transactions(targets) {
		if err := b.changeTogether(transaction); err != nil {
			return err
		}
	}
	remaining := b.unmet(targets)
	middle := len(remaining) / 2
	if err := b.changeAll(remaining[:middle]); err != nil {
		return err
	}
	if err := b.loadInstalled(); err != nil {
		return err
	}
	return b.changeAll(b.unmet(remaining[middle:]))
}

// unmet returns the rules that the installed packages, which must be loaded, do not meet.
func (b *batchRun) unmet(rules []packageRule) []packageRule {
	return slices.DeleteFunc(slices.Clone(rules), func(r packageRule) bool { return r.isMet(b.installed) })
}

// transactions divides the targets as far as the package manager's commands make that necessary.
func (b *batchRun) transactions(targets []packageRule) [][]packageRule {
	// The option that skips recommendations applies to a whole command. The packages that declare it go first,
	// or another package could install one of them as a dependency, with its recommendations.
	var removals, minimal, minimalUpgrades, full, fullUpgrades []packageRule
	for _, r := range targets {
		isMinimal := r.minimal && b.manager.skipRecommended != nil
		switch isUpgrade := b.manager.needsUpgrade(r, b.installed); {
		case r.absent:
			removals = append(removals, r)
		case isMinimal && isUpgrade:
			minimalUpgrades = append(minimalUpgrades, r)
		case isMinimal:
			minimal = append(minimal, r)
		case isUpgrade:
			fullUpgrades = append(fullUpgrades, r)
		default:
			full = append(full, r)
		}
	}
	all := [][]packageRule{removals, minimalUpgrades, minimal, fullUpgrades, full}
	all = slices.DeleteFunc(all, func(rules []packageRule) bool { return len(rules) == 0 })
	if b.manager.isApt() && len(removals) > 0 && len(all) > 1 {
		all[1] = slices.Concat(removals, all[1]) // apt removes and installs with one command
		return all[1:]
	}
	return all
}

// changeTogether tries one transaction, and loads the installed packages again. It records a failure only
// for the targets that are met in spite of it, because changeAll tries the others again.
func (b *batchRun) changeTogether(targets []packageRule) error {
	targets = b.unmet(targets) // an earlier transaction may have needed some of them
	if len(targets) == 0 {
		return nil
	}
	out, changeErr := b.change(targets)
	if err := b.loadInstalled(); err != nil {
		return err
	}
	if changeErr == nil {
		return nil
	}
	for _, r := range targets {
		// Unlike dpkg, apk lists a package as installed although its script has failed.
		isNamed := !b.manager.isApt() && mentions(summarize(out), r.name)
		isConcerned := isNamed || errors.Is(changeErr, errChangedOther)
		if isConcerned && r.isMet(b.installed) {
			b.fail(r, changeErr)
		}
	}
	return nil
}

// fail records why a target could not be changed.
func (b *batchRun) fail(target packageRule, cause error) {
	operation := "install " + joinVersion(target.name, " ", target.version+target.minimum)
	if target.absent {
		operation = "remove " + target.name
	}
	b.causes[resource.NewRef(resource.KindPackage, target.name)] = fmt.Errorf("cannot %s: %w", operation, cause)
}

var errChangedOther = errors.New("declare packages and versions that fit together")

// change runs one transaction for the targets, and verifies it. It also returns the package manager's last
// output. The words of the error suit a single target.
func (b *batchRun) change(targets []packageRule) (string, error) {
	if b.busyErr != nil {
		return "", b.busyErr
	}
	if slices.ContainsFunc(targets, func(r packageRule) bool { return !r.absent }) {
		b.refreshIfSourcesChanged(b.manager)
	}
	b.installed = nil
	if err := b.loadInstalled(); err != nil {
		return "", err
	}
	before, wasMet := b.installed, len(b.unmet(targets)) == 0
	others := b.otherRules(targets)

	out, changeErr := b.attemptWithRemedies(targets, others)
	if isBusy(changeErr) {
		b.busyErr = changeErr
	}
	if err := b.loadInstalled(); err != nil {
		return out, err
	}
	// apt also fails if it cannot complete another package, which an earlier run has left unfinished.
	hasSucceededAnyway := b.manager.isApt() && !wasMet && len(b.unmet(targets)) == 0
	if changeErr != nil && !hasSucceededAnyway {
		return out, changeErr
	}
	if b.refreshErr != nil {
		b.refreshed = false // the change may have added what the refresh lacked, such as certificates
	}

	for _, r := range others {
		if r.isMet(before) && !r.isMet(b.installed) {
			return out, fmt.Errorf("%s did so, but it also changed %s against its declaration; %w", b.name, r.name, errChangedOther)
		}
	}
	for _, r := range targets {
		switch _, isInstalled := b.installed[r.name]; {
		case !isInstalled && !r.absent:
			return out, fmt.Errorf("%s succeeded, but installed no package of that name; if it is virtual, declare one that provides it", b.name)
		case isInstalled && r.absent:
			return out, fmt.Errorf("%s kept it: %s", b.name, summarize(out))
		}
	}
	return out, nil
}

// otherRules returns the rules for all declared packages except the targets. The installed packages must be loaded.
func (b *batchRun) otherRules(targets []packageRule) (rules []packageRule) {
	for i := range b.declared {
		d := &b.declared[i]
		if d.Package == nil || hasRule(targets, d.Package.Name) {
			continue
		}
		r := b.newRule(d.Package, d.Absent)
		if !r.isMet(b.installed) && !b.mayChange[r.name] {
			if version := b.installed[r.name]; version != "" && !r.absent {
				// The agent may not change this package, so pin it to the installed version.
				r.version, r.minimum = version, ""
			} else {
				r.blocked = true
			}
		}
		rules = append(rules, r)
	}
	return rules
}

// attemptWithRemedies tries to change the targets, and tries again after it has completed an interrupted
// earlier run or refreshed a stale index. It returns the package manager's last output.
func (b *batchRun) attemptWithRemedies(targets, others []packageRule) (string, error) {
	m := b.manager
	out, err := b.attempt(m, targets, others)
	if err != nil && m.broken.matches(out) {
		if out, err := b.runToEnd(m, m.repair); err != nil {
			return out, fmt.Errorf("an earlier run was interrupted, and %s could not complete it: %w",
				strings.Join(m.repair, " "), explainFailure(err, out))
		}
		out, err = b.attempt(m, targets, others)
	}
	if m.suggestsStaleIndex(err, out) && !b.refreshed {
		b.refreshIndex(m)
		out, err = b.attempt(m, targets, others)
	}
	switch {
	case err == nil:
		return out, nil
	case m.suggestsStaleIndex(err, out) && b.refreshErr != nil:
		return out, b.refreshErr
	case !m.isApt() && len(targets[0].replaces) > 0:
		return out, fmt.Errorf(`%w ("replaces" works with apt only)`, explainFailure(err, out))
	}
	return out, explainFailure(err, out)
}

// attempt tries once to install or remove the targets, and returns the package manager's last output.
func (p *Driver) attempt(m *manager, targets, others []packageRule) (string, error) {
	if err := p.loadInstalled(); err != nil {
		return "", err
	}
	defer func() { p.installed, p.automatic = nil, nil }()
	if m.isApt() {
		return p.changeWithApt(m, targets, others)
	}
	out, err := p.changeWithoutPlan(m, targets, others)
	if err != nil {
		return out, err
	}
	for _, r := range targets {
		if r.minimum == "" {
			continue
		}
		// The install command does not name the minimum version, and succeeds even if the index has only an
		// older one. So check which version is installed now.
		if err := p.loadInstalled(); err != nil {
			return out, err
		}
		if !r.isMet(p.installed) {
			return out, notOfferedError(r, nil)
		}
	}
	return out, nil
}

// changeWithoutPlan installs or removes the targets with dnf, pacman or apk. All targets must need the same command.
// Unlike apt, these managers refuse a conflict instead of removing packages, so the change need not be simulated.
// If the refusal names another declared package that has yet to be installed or removed,
// changeWithoutPlan makes that change too, and tries again.
func (p *Driver) changeWithoutPlan(m *manager, targets, others []packageRule) (string, error) {
	if err := p.loadInstalled(); err != nil {
		return "", err
	}
	installed := p.installed
	defer func() { p.installed = nil }()
	isRemoval := targets[0].absent
	if !isRemoval {
		if out, err := p.checkOffered(m, targets); err != nil {
			return out, err
		}
	}
	command := m.changeCommand(targets, others, installed)

	// Collect the other declared packages that have yet to be installed or removed, since that may
	// resolve a refusal. If the targets are being removed, only other removals can help.
	waiting := slices.DeleteFunc(slices.Clone(others), func(r packageRule) bool {
		cannotHelp := isRemoval && !r.absent
		return r.blocked || r.isMet(installed) || cannotHelp
	})
	for {
		var out string
		var err error
		if isRemoval {
			out, err = p.runToEnd(m, command)
		} else {
			out, err = p.runInstall(m, command, len(targets))
		}
		if err == nil && !m.kept.matches(out) {
			return out, nil
		}
		i := slices.IndexFunc(waiting, func(r packageRule) bool { return mentions(out, r.name) })
		if i < 0 {
			return out, err
		}
		r := waiting[i]
		waiting = slices.Delete(waiting, i, i+1)
		switch {
		case isRemoval:
			command = append(command, r.name)
		case r.absent:
			if out, err := p.changeWithoutPlan(m, []packageRule{r}, waiting); err != nil {
				return out, fmt.Errorf("cannot remove %s, which conflicts with it: %w", r.name, explainFailure(err, out))
			}
		default:
			if _, err := p.checkOffered(m, []packageRule{r}); err == nil {
				command = append(command, m.argument(r.name, r.version))
			}
		}
	}
}

// needsUpgrade reports whether r is installed but too old, and m has a separate command for that case.
func (m *manager) needsUpgrade(r packageRule, installed map[string]string) bool {
	return r.minimum != "" && installed[r.name] != "" && m.upgrade != nil
}

// changeCommand returns the command with which dnf, pacman or apk installs or removes the targets.
func (m *manager) changeCommand(targets, others []packageRule, installed map[string]string) []string {
	if targets[0].absent {
		return slices.Concat(m.remove, ruleNames(targets))
	}
	command := m.installCommand(targets[0])
	if m.needsUpgrade(targets[0], installed) {
		command = slices.Concat(m.upgrade, command[len(m.install):]) // with the same options
	}
	for _, r := range targets {
		command = append(command, m.argument(r.name, r.version))
	}
	for _, r := range others {
		needsProtection := r.absent || r.version != ""
		if m.protect != nil && needsProtection && r.isMet(installed) {
			command = append(command, m.protect(r))
		}
	}
	return command
}

func ruleNames(rules []packageRule) (names []string) {
	for _, r := range rules {
		names = append(names, r.name)
	}
	return names
}

// checkOffered verifies that the index has a package of exactly each rule's name, since the
// package manager would also accept the name of a virtual package, a group or a file. If the command
// that searches the index fails, checkOffered returns that command's output with the error.
func (p *Driver) checkOffered(m *manager, rules []packageRule) (string, error) {
	if m.providers == nil {
		return "", nil
	}
	out, err := p.run(m, m.providers(ruleNames(rules)))
	if err != nil {
		return out, err
	}
	var providers, offered []string
	for line := range strings.Lines(out) {
		if f := strings.Fields(line); len(f) > 1 && f[0] == providerMark {
			providers = append(providers, f[1])
			offered = append(offered, f[1:]...)
		}
	}
	missing := slices.DeleteFunc(ruleNames(rules), func(name string) bool { return slices.Contains(offered, name) })
	if len(missing) == 0 {
		return "", nil
	}
	if len(rules) > 1 {
		providers = nil // they may belong to any of the names
	}
	return "", notOfferedError(packageRule{name: missing[0]}, providers)
}
