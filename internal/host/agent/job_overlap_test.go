package agent

import (
	"errors"
	"testing"

	"muster.internal/api/resource"
)

func packageAt(name, version string) resource.Resource {
	return resource.Resource{Package: &resource.Package{Name: name, Version: version}}
}

func TestOnlyAChangedTriggerRepeatsAStartThatIsUnderWay(t *testing.T) {
	const service = resource.Ref("service:app.service")
	version := func(v string) resource.Declaration {
		return declarationOf(moduleOf("app", packageAt("lib", v), serviceNamed("app", "package:lib")))
	}
	for next, want := range map[string]int{"1": 0, "2": 1} {
		m := newSlowMachine(t)
		m.resources[service] = resource.State{"enabled": "no", "running": "no"}
		m.slow["change "+string(service)] = true
		m.apply(version("1"))
		m.resources[service] = resource.State{"enabled": "yes", "running": "no", resource.FieldInstance: "first"}
		m.unblock(errors.New("it is still starting"))
		m.again(TriggerJob)

		m.apply(version(next))
		if got := m.starts[service] - 1; got != want { // the fake counts the merged start too
			t.Errorf("with version %s, the start was repeated %d times, want %d", next, got, want)
		}
	}
}

func TestFailedJobKeepsTheRestartOfAnotherTrigger(t *testing.T) {
	triggers := map[string]func(version string) resource.Resource{
		"package": func(v string) resource.Resource { return packageAt("app", v) },
		"file":    func(v string) resource.Resource { return fileWith("/srv/app", v) },
	}
	for name, triggerAt := range triggers {
		t.Run(name, func(t *testing.T) {
			slow := new(triggerAt("1")).Ref()
			declare := func(unit, version string) resource.Declaration {
				return declarationOf(moduleOf("app", fileWith("/etc/systemd/system/app.service", unit), triggerAt(version), serviceNamed("app", slow)))
			}
			m := newSlowMachine(t)
			m.apply(declare("1", "1"))
			m.slow["change "+string(slow)] = true
			m.apply(declare("1", "2"))
			m.apply(declare("2", "2"))
			m.unblock(errors.New("the download failed"))
			m.again(triggerTimer)

			if got := lineOf(m.apply(declare("2", "1")), "service:app.service"); got.Action != resource.LineRestarted {
				t.Errorf("the service has the line %+v, want a restart for its unit file", got)
			}
		})
	}
}

func TestBatchLeavesOutAHeldPackage(t *testing.T) {
	needy := moduleOf("needy", packageAt("needy", "1"))
	needy.after = []string{"source"}
	m := newSlowMachine(t)
	m.slow["change file:/source"] = true
	m.apply(declarationOf(moduleOf("source", fileWith("/source", "1")), moduleOf("free", packageAt("free", "1")), needy))
	if m.resources["package:free"] == nil || m.resources["package:needy"] != nil {
		t.Errorf("the machine has %v, want only the package that no job holds", m.resources)
	}
	expect(t, m.finish(), resource.OutcomeChanged,
		"changed file:/source created", "changed package:free created", "changed package:needy created")
}

func TestBatchIsCanceledWhenALaterPackageIsUndeclared(t *testing.T) {
	m := newSlowMachine(t)
	m.slow["change package:first"] = true
	m.apply(declarationOf(moduleOf("tools", packageAt("first", "1"), packageAt("huge", "1"))))
	clear(m.slow)
	report := m.apply(declarationOf(moduleOf("tools", packageAt("first", "1"))))
	expect(t, report, resource.OutcomeChanged, "ok package:huge forgotten", "changed package:first created")
	if got := m.resources["package:huge"]; got != nil {
		t.Errorf("the undeclared package is %v, want it not to be installed", got)
	}
}

func TestPackageJobAfterABootHoldsNoInstalledPackage(t *testing.T) {
	db := func(content string) module { return moduleOf("db", packageAt("db", "1"), fileWith("/db", content)) }
	m := newSlowMachine(t)
	m.apply(declarationOf(db("1")))

	m.jobs = &Jobs{Workers: m}
	m.slow["change package:huge"] = true
	report := m.apply(declarationOf(moduleOf("tools", packageAt("huge", "1")), db("2")))
	expect(t, report, resource.OutcomeUnknown, "unknown package:huge", "ok package:db", "changed file:/db updated")
}

func TestSlowStopHoldsNoOlderPartAfterTheAgentHasRestarted(t *testing.T) {
	m := newSlowMachine(t)
	db := moduleOf("db", serviceNamed("db"))
	db.since = 1
	m.apply(declarationOf(moduleOf("old", serviceNamed("old")), db))
	m.resources["service:db.service"][resource.FieldRunning] = "no"

	m.jobs = &Jobs{Workers: m}
	m.slow["change service:old.service"] = true
	m.apply(declarationOf(db))
	if !isRunning(m.resources["service:db.service"]) {
		t.Error("db waits for the stop of another module, want it started")
	}
	m.finish()
}
