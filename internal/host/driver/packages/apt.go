package packages

import (
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// apt-get reads more into its arguments than a name, and resolves a conflict by removing
// or replacing whatever is in the way. So every change is simulated first, and runs only
// if the simulation does what the declaration says.

// An aptSolver finds the apt-get command that carries out one declared package.
type aptSolver struct {
	driver    *Driver
	manager   *manager
	installed map[string]string
	target    packageRule
	others    []packageRule
	// unavailable holds the other packages that cannot be requested yet, for example
	// because their repository is declared later.
	unavailable map[string]bool
	// reinstall is set if the target is half installed. apt would take it for installed, and do nothing.
	reinstall bool
}

// An aptPlan is the result of one simulation.
type aptPlan struct {
	request  []packageRule
	installs map[string]string // new versions, by name
	removals []string
	output   string
	failed   bool  // apt found no solution
	err      error // why the plan must not run
}

// changeWithApt installs or removes target, together with the declared packages that must
// change with it. It returns the output of a failed command.
func (p *Driver) changeWithApt(m *manager, target packageRule, others []packageRule) (string, error) {
	s := &aptSolver{driver: p, manager: m, installed: p.installed, unavailable: map[string]bool{}}
	s.target = s.canonicalRule(target)
	for _, r := range others {
		s.others = append(s.others, s.canonicalRule(r))
	}
	unfinished, err := p.findUnfinished()
	if err != nil {
		return "", err
	}
	name, _, _ := strings.Cut(target.name, ":")
	s.reinstall = !target.absent && slices.ContainsFunc(unfinished, func(r dpkgRecord) bool { return r.name == name && r.needsReinstall() })
	plan := s.solve()
	if plan.err != nil {
		// Unlike a real run, a simulation does not notice that dpkg was interrupted.
		if journal, _ := os.ReadDir(filepath.Join(p.root, "var/lib/dpkg/updates")); len(journal) > 0 {
			return string(m.broken), plan.err
		}
		return plan.output, plan.err
	}
	command := s.command(plan.request)
	if len(plan.removals) == 0 {
		command = append(command, "--no-remove")
	}
	return p.run(m, command)
}

// canonicalName returns a name as apt prints it: with an architecture only if that is foreign.
func (s *aptSolver) canonicalName(name string) string {
	bare, arch, _ := strings.Cut(name, ":")
	if arch == "all" || s.installed["dpkg:"+arch] != "" {
		return bare
	}
	return name
}

func (s *aptSolver) canonicalRule(r packageRule) packageRule {
	r.name, r.replaces = s.canonicalName(r.name), slices.Clone(r.replaces)
	for i, name := range r.replaces {
		r.replaces[i] = s.canonicalName(name)
	}
	return r
}

// solve returns a plan for the target. Other declared packages join it only if necessary,
// because the resources that are declared before them may not exist yet.
func (s *aptSolver) solve() aptPlan {
	plan := s.resolve([]packageRule{s.target})
	if plan.err == nil && len(s.undeclaredInstalls(plan)) == 0 || errors.Is(plan.err, errNotInIndex) {
		return plan
	}
	// Where a dependency has alternatives, apt may have chosen one although another is
	// declared later. The plan for the whole declaration does not contain that choice.
	later := slices.DeleteFunc(s.candidates(plan), func(r packageRule) bool { return r.isMet(s.installed) })
	if len(later) == 0 {
		return plan
	}
	whole := s.simulate(slices.Concat(plan.request, later))
	if whole.failed {
		later = slices.DeleteFunc(later, func(r packageRule) bool { return mentions(unmetDependencies(whole.output), r.name) })
		if whole = s.simulate(slices.Concat(plan.request, later)); whole.failed {
			return plan
		}
	}
	detours := func(p aptPlan) (n int) {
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
	for _, r := range later {
		if detours(plan) == 0 {
			break
		}
		if s.unavailable[r.name] || hasRule(plan.request, r.name) {
			continue
		}
		if joint := s.resolve(slices.Concat(plan.request, []packageRule{r})); detours(joint) < detours(plan) {
			plan = joint
		}
	}
	return plan
}

// resolve simulates a request, and adds to it each declared package that the result
// touches or complains about, until there is none. It returns the best plan on the way.
func (s *aptSolver) resolve(request []packageRule) aptPlan {
	best := s.simulate(request)
	for plan := best; ; {
		involved := slices.DeleteFunc(s.candidates(plan), func(r packageRule) bool {
			upgradeIsFine := r.version == "" && r.isMet(s.installed) && !r.absent
			return (plan.installs[r.name] == "" || upgradeIsFine) && !slices.Contains(plan.removals, r.name) && !mentions(unmetDependencies(plan.output), r.name)
		})
		if len(involved) == 0 {
			return best
		}
		if plan = s.simulate(slices.Concat(plan.request, involved)); plan.err == nil || best.failed && !plan.failed {
			best = plan
		}
	}
}

// candidates returns the declared packages that could be added to a plan's request.
func (s *aptSolver) candidates(plan aptPlan) []packageRule {
	return slices.DeleteFunc(slices.Clone(s.others), func(r packageRule) bool {
		return r.blocked || s.unavailable[r.name] || hasRule(plan.request, r.name)
	})
}

func (s *aptSolver) command(request []packageRule) []string {
	command := s.manager.installCommand(s.target)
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

// simulate returns what apt would do for a request, which begins with the target. It
// leaves out the other packages that are unavailable.
func (s *aptSolver) simulate(request []packageRule) aptPlan {
	// Only with quiet=0 does apt name the providers of a virtual package.
	output, err := s.driver.run(s.manager, append(s.command(request), "--simulate", "-o", "quiet=0"))
	plan := aptPlan{request: request, installs: map[string]string{}, output: output, failed: err != nil}
	for line := range strings.Lines(output) {
		// "Inst NAME [OLD] (NEW ...", "Conf NAME (NEW ..." or "Remv NAME [OLD]"
		switch f := strings.Fields(line); {
		case len(f) < 2:
		case f[0] == "Remv" || f[0] == "Purg":
			plan.removals = append(plan.removals, f[1])
		case f[0] == "Inst" || f[0] == "Conf":
			_, rest, _ := strings.Cut(line, "(")
			plan.installs[f[1]], _, _ = strings.Cut(rest, " ")
		}
	}
	available := slices.DeleteFunc(slices.Clone(request), func(r packageRule) bool {
		if r.name == s.target.name || s.isOffered(plan, r) {
			return false
		}
		s.unavailable[r.name] = true
		return true
	})
	switch {
	case !s.isOffered(plan, s.target):
		plan.failed, plan.err = true, notOfferedError(s.target, aptProviders(output, s.target.name))
		plan.output = ""
	case len(available) < len(request):
		return s.simulate(available)
	case err != nil:
		plan.err = err
	default:
		plan.err = s.check(plan)
	}
	return plan
}

// isOffered reports whether apt took r for the package of exactly that name and version.
func (s *aptSolver) isOffered(plan aptPlan, r packageRule) bool {
	if plan.failed {
		name := regexp.QuoteMeta(r.name)
		return !pattern(`(?m)^E: (Unable to locate package ` + name + `$|Package '` + name + `' has no installation|Version '.*' for '` + name + `' was not)`).matches(plan.output)
	}
	return r.absent || r.isMet(plan.installs) || r.isMet(s.installed) && !slices.Contains(plan.removals, r.name)
}

// check returns an error if a plan would undo a declared package or remove an undeclared one.
func (s *aptSolver) check(plan aptPlan) error {
	var inTheWay []string
	for _, name := range plan.removals {
		r, declared := findRule(s.others, name)
		replaced := slices.ContainsFunc(plan.request, func(by packageRule) bool { return slices.Contains(by.replaces, name) })
		switch {
		case name == s.target.name, r.absent && !r.blocked, replaced && (!declared || r.absent):
		case !declared || s.target.absent:
			inTheWay = append(inTheWay, name)
		case r.absent:
			return fmt.Errorf(`it conflicts with %s, which is declared absent but may not be removed yet; see that resource`, name)
		default:
			return fmt.Errorf("that would remove %s, which is declared too; declare only one of them, or versions that fit together", name)
		}
	}
	slices.Sort(inTheWay)
	switch {
	case len(inTheWay) > 0 && s.target.absent:
		return fmt.Errorf("it is needed by %s; declare those absent too", listNames(inTheWay))
	case len(inTheWay) > 0:
		return fmt.Errorf(`that would remove %s; to allow that, declare it with "replaces: [%s]"`, listNames(inTheWay), listNames(slices.Concat(s.target.replaces, inTheWay)))
	}
	for _, r := range s.others {
		switch version := plan.installs[r.name]; {
		case version == "" || !r.isMet(s.installed) || r.isMet(plan.installs):
		case r.absent:
			return fmt.Errorf("it needs %s, which is declared absent", r.name)
		default:
			return fmt.Errorf("it needs %s %s, but that package is declared or kept at %s", r.name, version, r.version+r.minimum)
		}
	}
	isNew := func(r packageRule) bool { return !r.absent && s.installed[r.name] == "" }
	if extra := s.undeclaredInstalls(plan); s.target.absent && len(extra) > 0 && !slices.ContainsFunc(plan.request, isNew) {
		return fmt.Errorf("other packages need it, and apt would install %s in its place; declare the replacement", listNames(extra))
	}
	return nil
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

// unmetDependencies returns the part of apt's output that explains why it found no solution.
func unmetDependencies(output string) string {
	_, unmet, _ := strings.Cut(output, "unmet dependencies:")
	return unmet
}

// aptProviders returns the packages that apt's output offers for a virtual package.
func aptProviders(output, name string) (providers []string) {
	if m := regexp.MustCompile(`selecting '(.*)' instead of '` + regexp.QuoteMeta(name) + `'`).FindStringSubmatch(output); m != nil {
		return m[1:]
	}
	_, list, _ := strings.Cut(output, "Package "+name+" is a virtual package provided by:\n")
	for line := range strings.Lines(list) {
		if f := strings.Fields(line); len(f) > 0 && line[0] == ' ' {
			providers = append(providers, f[0])
		} else {
			break
		}
	}
	return providers
}
