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
