package packages

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// apt-get may interpret an argument as a virtual package or a pattern instead of an exact name, and it
// resolves a conflict by removing or replacing whatever is in the way. So every change is simulated
// first, and runs only if the simulation does what the declaration says.

// An aptSolver finds the apt-get command that installs or removes some declared packages, the targets.
type aptSolver struct {
	driver    *Driver
	manager   *manager
	installed map[string]string // the installed versions, by name
	targets   []packageRule
	others    []packageRule // the other declared packages
	// unavailable holds the other packages that cannot be requested yet, for example
	// because their repository is declared later.
	unavailable map[string]bool
	// reinstall is set if a target is half installed. Without --reinstall, apt would consider that
	// target installed and do nothing.
	reinstall bool
}

// An aptPlan is the result of one simulation.
type aptPlan struct {
	aptReport
	request []packageRule
	output  string
	failed  bool  // apt found no solution
	err     error // why the plan must not run
}

// changeWithApt installs or removes the targets, together with the declared packages that must
// change with them. It returns the output of a failed command.
func (p *Driver) changeWithApt(m *manager, targets, others []packageRule) (string, error) {
	s := &aptSolver{driver: p, manager: m, installed: p.installed, unavailable: map[string]bool{}}
	for _, r := range others {
		s.others = append(s.others, s.canonicalRule(r))
	}
	unfinished, err := p.findUnfinished()
	if err != nil {
		return "", err
	}
	for _, target := range targets {
		s.targets = append(s.targets, s.canonicalRule(target))
		name, _, _ := strings.Cut(target.name, ":")
		isHalfInstalled := slices.ContainsFunc(unfinished, func(r dpkgRecord) bool { return r.name == name && r.needsReinstall() })
		if isHalfInstalled && !target.absent {
			s.reinstall = true
		}
	}

	plan := s.solve()
	if plan.err != nil {
		// Unlike a real run, a simulation does not notice that dpkg was interrupted. If dpkg has left
		// its journal behind, return the message that a real run would print ("dpkg was interrupted").
		// The caller recognizes that message and repairs dpkg.
		if journal, _ := os.ReadDir(filepath.Join(p.root, "var/lib/dpkg/updates")); len(journal) > 0 {
			return string(m.broken), plan.err
		}
		return plan.output, plan.err
	}
	command := s.command(plan.request)
	if len(plan.removals) == 0 {
		command = append(command, "--no-remove")
	}
	out, err := p.runApt(m, command, len(targets))
	failedInDpkg := err != nil && !isBusy(err) && !m.broken.matches(out)
	if failedInDpkg && len(targets) > 1 {
		// If one package cannot be unpacked, apt configures none. Those that depend on that package may
		// then keep apt from running again, so let dpkg complete the others. It fails for the rest.
		_, _ = p.runToEnd(m, m.repair)
	}
	return out, err
}

// canonicalName returns a package's name as apt prints it. apt omits the suffix ":ARCH" for "all"
// and for the native architecture, which is the architecture of dpkg itself.
func (s *aptSolver) canonicalName(name string) string {
	bare, arch, _ := strings.Cut(name, ":")
	// The package dpkg is installed only for the native architecture, so the lookup tests whether arch is native.
	if arch == "all" || s.installed["dpkg:"+arch] != "" {
		return bare
	}
	return name
}

func (s *aptSolver) canonicalRule(r packageRule) packageRule {
	r.name = s.canonicalName(r.name)
	r.replaces = slices.Clone(r.replaces)
	for i, name := range r.replaces {
		r.replaces[i] = s.canonicalName(name)
	}
	return r
}

// solve returns a plan for the targets. It adds other declared packages to the plan only if that is
// necessary, because they may depend on resources that the agent has not applied yet.
func (s *aptSolver) solve() aptPlan {
	plan := s.resolve(s.targets)
	if errors.Is(plan.err, errNotInIndex) {
		return plan
	}
	if plan.err == nil && len(s.undeclaredInstalls(plan)) == 0 {
		return plan
	}

	// Where a dependency has alternatives (A | B), apt may have chosen A although B is declared and is
	// just not installed yet. A would then be needless. To find such packages, simulate the request
	// together with all pending packages: the declared ones that the agent has yet to install or remove.
	later := slices.DeleteFunc(s.candidates(plan), func(r packageRule) bool { return r.isMet(s.installed) })
	if len(later) == 0 {
		return plan
	}
	whole := s.simulate(slices.Concat(plan.request, later))
	if whole.failed {
		// Try again without the packages whose dependencies apt cannot meet.
		later = slices.DeleteFunc(later, func(r packageRule) bool { return mentions(whole.unmet, r.name) })
		whole = s.simulate(slices.Concat(plan.request, later))
		if whole.failed {
			return plan
		}
	}
	// A package is needless if a plan installs it, but the simulation of all pending packages does not.
	countNeedless := func(p aptPlan) (n int) {
		if p.err != nil {
			return math.MaxInt
		}
		for name := range p.installs {
			if whole.installs[name] == "" {
				n++
			}
		}
		return n
	}

	// Add each pending package that lowers the number of needless packages.
	for _, r := range later {
		if countNeedless(plan) == 0 {
			break
		}
		if s.unavailable[r.name] || hasRule(plan.request, r.name) {
			continue
		}
		extended := s.resolve(slices.Concat(plan.request, []packageRule{r}))
		if countNeedless(extended) < countNeedless(plan) {
			plan = extended
		}
	}
	return plan
}

// resolve simulates a request. As long as the result involves other declared packages, it adds those
// packages to the request and simulates again. It returns the last plan that has no error. If all have
// one, it prefers a plan for which apt found a solution, because that plan's error is more precise.
func (s *aptSolver) resolve(request []packageRule) aptPlan {
	best := s.simulate(request)
	plan := best
	for {
		involved := slices.DeleteFunc(s.candidates(plan), func(r packageRule) bool { return !s.involves(plan, r) })
		if len(involved) == 0 {
			return best
		}
		plan = s.simulate(slices.Concat(plan.request, involved))
		isFirstSolution := best.failed && !plan.failed
		if plan.err == nil || isFirstSolution {
			best = plan
		}
	}
}

// involves reports whether a plan installs or removes the declared package r, or fails on one of its
// dependencies. An upgrade of an installed package does not count, unless r declares an exact version.
func (s *aptSolver) involves(plan aptPlan, r packageRule) bool {
	upgradeIsFine := r.version == "" && r.isMet(s.installed) && !r.absent
	if plan.installs[r.name] != "" && !upgradeIsFine {
		return true
	}
	return slices.Contains(plan.removals, r.name) || mentions(plan.unmet, r.name)
}

// candidates returns the declared packages that could be added to a plan's request.
func (s *aptSolver) candidates(plan aptPlan) []packageRule {
	return slices.DeleteFunc(slices.Clone(s.others), func(r packageRule) bool {
		return r.blocked || s.unavailable[r.name] || hasRule(plan.request, r.name)
	})
}

// leadingTarget returns the first target that is to be installed, or the first target if all are to be removed.
// The options of the command and the advice in errors are those for this target.
func (s *aptSolver) leadingTarget() packageRule {
	return s.targets[max(0, slices.IndexFunc(s.targets, func(r packageRule) bool { return !r.absent }))]
}

// command returns the apt-get command for a request. A name that ends in "-" tells apt to remove the package.
func (s *aptSolver) command(request []packageRule) []string {
	command := s.manager.installCommand(s.leadingTarget())
	if s.reinstall {
		command = append(command, "--reinstall")
	}
	if slices.ContainsFunc(request, func(r packageRule) bool { return r.version != "" }) {
		command = append(command, "--allow-downgrades")
	}
	for _, r := range request {
		if r.absent {
			command = append(command, r.name+"-")
		} else {
			command = append(command, s.manager.argument(r.name, r.version))
		}
	}
	return command
}

// aptListChanges makes apt-get list the changes of a request and stop, without taking a lock. With apt 2.6 and
// twenty packages, that takes a third of the CPU of --simulate, which checks all dependencies after each step.
// The lists omit a package that only needs configuring. Its batch then fails, and it is tried alone.
var aptListChanges = []string{"--print-uris", "--verbose-versions", "--show-upgraded", "-o", "APT::Output-Version=0"}

// simulate returns what apt would do for a request, which begins with the targets. It
// leaves out the other packages that are unavailable.
func (s *aptSolver) simulate(request []packageRule) aptPlan {
	// Only with quiet=0 does apt name the providers of a virtual package.
	options := []string{"--simulate", "-o", "quiet=0"}
	if len(s.targets) > 1 {
		options = aptListChanges
	}
	output, err := s.driver.run(s.manager, append(s.command(request), options...))
	plan := aptPlan{aptReport: parseSimulation(output, s.leadingTarget().name), request: request, output: output, failed: err != nil}
	// Note which of the other requested packages apt does not offer, to simulate again without them.
	available := slices.DeleteFunc(slices.Clone(request), func(r packageRule) bool {
		if hasRule(s.targets, r.name) || s.isOffered(plan, r) {
			return false
		}
		s.unavailable[r.name] = true
		return true
	})
	missing := slices.IndexFunc(s.targets, func(r packageRule) bool { return !s.isOffered(plan, r) })
	switch {
	case missing >= 0:
		plan.failed = true
		plan.err = notOfferedError(s.targets[missing], plan.providers)
		plan.output, plan.unmet = "", ""
	case len(available) < len(request):
		return s.simulate(available)
	case err != nil:
		plan.err = err
	default:
		plan.err = cmp.Or(s.checkRemovals(plan), s.checkInstalls(plan))
	}
	return plan
}

// isOffered reports whether, in the given simulation, apt found a package with exactly the name and
// version of r. That is false for a virtual package, for which apt installs a provider instead.
func (s *aptSolver) isOffered(plan aptPlan, r packageRule) bool {
	if plan.failed {
		return !slices.Contains(plan.notFound, r.name)
	}
	if r.absent || r.isMet(plan.installs) {
		return true
	}
	return r.isMet(s.installed) && !slices.Contains(plan.removals, r.name)
}

// checkRemovals returns an error if a plan removes a package without the declaration's permission.
func (s *aptSolver) checkRemovals(plan aptPlan) error {
	target := s.leadingTarget()
	var inTheWay []string
	for _, name := range plan.removals {
		r, declared := findRule(s.others, name)
		replaced := slices.ContainsFunc(plan.request, func(by packageRule) bool { return slices.Contains(by.replaces, name) })
		switch {
		case hasRule(s.targets, name), r.absent && !r.blocked:
			// The declaration asks for this removal.
		case replaced && (!declared || r.absent):
			// The field "replaces" of a requested package allows this removal.
		case !declared || target.absent:
			inTheWay = append(inTheWay, name)
		case r.absent:
			return fmt.Errorf(`it conflicts with %s, which is declared absent but may not be removed yet; see that resource`, name)
		default:
			return fmt.Errorf("that would remove %s, which is declared too; declare only one of them, or versions that fit together", name)
		}
	}
	slices.Sort(inTheWay)
	switch {
	case len(inTheWay) > 0 && target.absent:
		return fmt.Errorf("it is needed by %s; declare those absent too", listNames(inTheWay))
	case len(inTheWay) > 0:
		return fmt.Errorf(`that would remove %s; to allow that, declare it with "replaces: [%s]"`,
			listNames(inTheWay), listNames(slices.Concat(target.replaces, inTheWay)))
	}
	return nil
}

// checkInstalls returns an error if a plan installs a package against that package's declaration, or
// installs an undeclared substitute for a package that it removes.
func (s *aptSolver) checkInstalls(plan aptPlan) error {
	for _, r := range s.others {
		version := plan.installs[r.name]
		switch {
		case version == "" || !r.isMet(s.installed) || r.isMet(plan.installs):
			// No harm: the plan does not install this package, or its declaration is already unmet, or
			// the new version meets the declaration too.
		case r.absent:
			return fmt.Errorf("it needs %s, which is declared absent", r.name)
		default:
			return fmt.Errorf("it needs %s %s, but that package is declared or kept at %s", r.name, version, r.version+r.minimum)
		}
	}
	if extra := s.substitutes(plan); len(extra) > 0 {
		return fmt.Errorf("other packages need it, and apt would install %s in its place; declare the replacement", listNames(extra))
	}
	return nil
}

// substitutes returns the undeclared packages that a plan installs in place of targets that it removes.
func (s *aptSolver) substitutes(plan aptPlan) []string {
	isRemoval := func(r packageRule) bool { return r.absent }
	if !slices.ContainsFunc(s.targets, isRemoval) {
		return nil
	}
	extra := s.undeclaredInstalls(plan)
	installs := slices.DeleteFunc(slices.Clone(plan.request), isRemoval)
	if len(extra) == 0 || len(installs) == 0 {
		return extra
	}
	// Only a simulation without the removals can tell which of the packages are dependencies of the installs.
	output, err := s.driver.run(s.manager, append(s.command(installs), "--simulate"))
	if err != nil {
		return nil // the installs are possible only with the removals, so they replace the removed packages
	}
	dependencies := parseSimulation(output, installs[0].name).installs
	return slices.DeleteFunc(extra, func(name string) bool { return dependencies[name] != "" })
}

// undeclaredInstalls returns the new packages that a plan installs without being asked to.
func (s *aptSolver) undeclaredInstalls(plan aptPlan) (names []string) {
	for name := range plan.installs {
		if s.installed[name] == "" && !hasRule(plan.request, name) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// An aptReport is the meaning of the output of a simulation.
type aptReport struct {
	installs  map[string]string // new versions, by name
	removals  []string
	notFound  []string // the packages that apt does not offer, or not in the requested version
	unmet     string   // the part of the output that explains why apt found no solution
	providers []string // the packages that apt offers for the target, if that is a virtual package
}

var aptNotFound = regexp.MustCompile(
	`(?m)^E: (?:Unable to locate package (.*)$|Package '(.*)' has no installation|Version '.*' for '(.*)' was not)`)

// These match the lists that apt-get prints with --verbose-versions, and a line in one of them: "NAME (NEW)" or
// "NAME (OLD => NEW)". An asterisk follows the name of a package that is purged.
const (
	aptChangeList   = `(?m)^The following (?:NEW )?packages will be (installed|upgraded|DOWNGRADED|REMOVED):\n((?: .*\n)+)`
	aptListedChange = `(?m)^ +([^\s*]+)\*? \((?:\S* => )?(\S*)\)$`
)

// parseSimulation reads the output of apt-get with --simulate or aptListChanges, for a request that includes
// the package target.
func parseSimulation(output, target string) aptReport {
	report := aptReport{installs: map[string]string{}}
	for line := range strings.Lines(output) {
		// The lines of interest are "Inst NAME [OLD] (NEW ...", "Conf NAME (NEW ..." and "Remv NAME [OLD]".
		f := strings.Fields(line)
		switch {
		case len(f) < 2:
		case f[0] == "Remv" || f[0] == "Purg":
			report.removals = append(report.removals, f[1])
		case f[0] == "Inst" || f[0] == "Conf":
			_, rest, _ := strings.Cut(line, "(")
			report.installs[f[1]], _, _ = strings.Cut(rest, " ")
		}
	}
	for _, list := range regexp.MustCompile(aptChangeList).FindAllStringSubmatch(output, -1) {
		for _, m := range regexp.MustCompile(aptListedChange).FindAllStringSubmatch(list[2], -1) {
			name, version := m[1], m[2]
			if list[1] != "REMOVED" {
				report.installs[name] = version
			} else if !slices.Contains(report.removals, name) { // apt's configuration can add the lists to a simulation
				report.removals = append(report.removals, name)
			}
		}
	}
	for _, m := range aptNotFound.FindAllStringSubmatch(output, -1) {
		report.notFound = append(report.notFound, cmp.Or(m[1:]...)) // only one of the groups has matched
	}
	_, report.unmet, _ = strings.Cut(output, "unmet dependencies:")

	onlyProvider := regexp.MustCompile(`selecting '(.*)' instead of '` + regexp.QuoteMeta(target) + `'`)
	if m := onlyProvider.FindStringSubmatch(output); m != nil {
		report.providers = m[1:]
		return report
	}
	_, list, _ := strings.Cut(output, "Package "+target+" is a virtual package provided by:\n")
	for line := range strings.Lines(list) {
		f := strings.Fields(line)
		if len(f) == 0 || line[0] != ' ' {
			break // the indented list has ended
		}
		report.providers = append(report.providers, f[0])
	}
	return report
}
