package turncheck

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
)

// These match the findings of "systemd-analyze verify" (systemd 252) that can keep a unit from starting. Its
// other findings, such as an unknown setting, do not.
var (
	missingCommand = regexp.MustCompile(`(?m)^(\S+): Command (.+) is not executable: (.+)$`)
	missingUnit    = regexp.MustCompile(`(?m)^(\S+): Failed to create \S+/start: (Unit (\S+) .+?)\.?$`)
	badUnitFile    = regexp.MustCompile(`(?m)^Unit (\S+) has a bad unit file setting`)
)

// unsureStart matches the settings with which a service may find its program elsewhere than systemd-analyze
// looks, or may be skipped without the program.
var unsureStart = regexp.MustCompile(`(?m)^\s*(Root(Directory|Image)|Bind(ReadOnly)?Paths|(Mount|Extension)Images|ExtensionDirectories|` +
	`ExecSearchPath|ExecCondition|ConditionFileIsExecutable)\s*=`)

// StartedAtBoot returns the running services that a boot starts again. The others, such as transient units,
// are among api.Services.Losses, about which a rollout asks separately.
func StartedAtBoot(s api.Services) (names []string) {
	for _, service := range s.Running {
		if !service.Manual && strings.HasSuffix(service.Name, ".service") {
			names = append(names, service.Name)
		}
	}
	return names
}

// Services judges whether the named services could start again. findings is the output of "systemd-analyze
// verify" for them. readUnit returns the output of "systemctl cat" for a service, or "" if that is unknown.
func (c *Check) Services(services []string, findings string, readUnit func(service string) string) {
	const name = api.RequireServices
	c.requirement(name)
	find := func(finding *regexp.Regexp) [][]string {
		isOfOtherUnit := func(match []string) bool { return !slices.Contains(services, match[1]) }
		return slices.DeleteFunc(finding.FindAllStringSubmatch(findings, -1), isOfOtherUnit)
	}
	for _, match := range find(missingCommand) {
		service, program, cause := match[1], match[2], match[3]
		if mustRunToStart(readUnit(service), program) {
			c.fault(name, service, "%s could not start again: %s: %s", service, program, cause)
		} else {
			c.Unchecked(name, "%s may not need %s to start: %s", service, program, cause)
		}
	}
	for _, match := range find(missingUnit) {
		service, cause, needed := match[1], match[2], match[3]
		if mayBeGenerated(needed, readUnit) {
			c.Unchecked(name, "%s may not start again: %s", service, cause)
		} else {
			c.fault(name, service, "%s could not start again: %s", service, cause)
		}
	}
	for _, match := range find(badUnitFile) {
		c.fault(name, match[1], "%s could not start again: its unit file has a bad setting; see systemd-analyze verify %[1]s", match[1])
	}
}

// mayBeGenerated reports whether a generator may create the named unit at boot, as it does for a line in fstab
// or a script in /etc/init.d. systemd-analyze runs no generator, so it finds no such unit.
func mayBeGenerated(unit string, readUnit func(service string) string) bool {
	isPlainService := strings.HasSuffix(unit, ".service") && !strings.Contains(unit, "@")
	return !isPlainService || strings.Contains(readUnit(unit), "# /run/systemd/generator")
}

// mustRunToStart reports whether a service with this unit file certainly fails if the program is missing. It does
// not if the program only reloads or stops it, or is in a directory that another unit fills at boot.
func mustRunToStart(unit, program string) bool {
	startsWithIt := regexp.MustCompile(`(?m)^\s*ExecStart(Pre|Post)?\s*=\s*[@:+!]*"?` + regexp.QuoteMeta(program) + `("|\s|$)`)
	return startsWithIt.MatchString(unit) && !unsureStart.MatchString(unit) && !isVolatile(program)
}

// isVolatile reports whether path is in a directory that is filled anew at every boot.
func isVolatile(path string) bool {
	return slices.ContainsFunc([]string{"/run/", "/var/run/", "/tmp/"}, func(dir string) bool { return strings.HasPrefix(path, dir) })
}

// PathProperties lists the properties that ServicePaths reads, in the form of "systemctl show --property".
const PathProperties = "Id,EnvironmentFiles,WorkingDirectory"

// These match the output of "systemctl show" (systemd 252). An optional working directory begins with "!".
var (
	shownName    = regexp.MustCompile(`(?m)^Id=(.+)$`)
	requiredPath = regexp.MustCompile(`(?m)^(?:EnvironmentFiles=(/.*) \(ignore_errors=no\)|WorkingDirectory=(/.*))$`)
)

// createsDirectories matches the settings with which systemd creates a directory before it starts a service.
var createsDirectories = regexp.MustCompile(`(?m)^\s*(State|Cache|Logs|Configuration)Directory\s*=`)

// ServicePaths judges whether services have the environment files and working directories that they require,
// which systemd-analyze does not verify. shown is the output of "systemctl show" for PathProperties. isMissing
// reports whether a path certainly does not exist. readUnit is as for Services.
func (c *Check) ServicePaths(shown string, isMissing func(path string) bool, readUnit func(service string) string) {
	const name = api.RequireServices
	c.requirement(name)
	for properties := range strings.SplitSeq(shown, "\n\n") {
		id := shownName.FindStringSubmatch(properties)
		if id == nil {
			continue
		}
		service := id[1]
		for _, match := range requiredPath.FindAllStringSubmatch(properties, -1) {
			path := cmp.Or(match[1], match[2])
			if !isMissing(path) {
				continue
			}
			if mustExistToStart(readUnit(service), path) {
				c.fault(name, service, "%s could not start again: it requires %s, which does not exist", service, path)
			} else {
				c.Unchecked(name, "%s may not start again: %s does not exist", service, path)
			}
		}
	}
}

// mustExistToStart reports whether a service with this unit file certainly fails if the path is missing. The file
// must name it exactly, because systemd shows what it has loaded, and the file may have changed since.
func mustExistToStart(unit, path string) bool {
	requiresIt := regexp.MustCompile(`(?m)^\s*(EnvironmentFile|WorkingDirectory)\s*=\s*` + regexp.QuoteMeta(path) + `/?\s*$`)
	mayAppear := isVolatile(path) || createsDirectories.MatchString(unit)
	isPattern := strings.ContainsAny(path, "*?[")
	isDoubtful := mayAppear || isPattern || unsureStart.MatchString(unit)
	return requiresIt.MatchString(unit) && !isDoubtful
}
