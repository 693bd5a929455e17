package agent

import (
	"fmt"
	"maps"
	"testing"

	"muster.internal/api/resource"
	"muster.internal/internal/testbed/expect"
)

const (
	noResources  = `{"resources":[]}`
	webContainer = `{"resources":[{"container":{"name":"web","image":"web"}}]}`
)

// crashAfter applies text until the power fails after the given number of effects.
func crashAfter(t *testing.T, effects int, host *machine, ledger *fakeLedger, text string, more ...func(*Work)) {
	w := Work{Declaration: parseDeclaration(t, text)}
	for _, f := range more {
		f(&w)
	}
	host.effectsLeft = effects
	_, _ = Apply(w, host, ledger) // it fails if the power does
	host.effectsLeft = unlimited
	const keepsUnfinishedSync = false
	ledger.crash(keepsUnfinishedSync)
}

// expectAllRemoved applies an empty declaration, which must leave nothing behind.
func expectAllRemoved(t *testing.T, what string, host *machine, ledger *fakeLedger) {
	t.Helper()
	report := apply(t, host, ledger, noResources)
	if len(host.resources) > 0 || len(ledger.entries) > 0 {
		t.Fatalf("%s: the machine has %v and the ledger %v, want both empty after:\n%s", what, host.resources, ledger.entries, summarize(report))
	}
}

// An exclusive container is created with another restart policy than its declaration implies. Wherever a crash interrupts its
// creation, the agent must still recognize it as its own, and remove it.
func TestInterruptedExclusiveContainerIsRemoved(t *testing.T) {
	for effects := range 10 {
		host, ledger := newMachineAndLedger()
		crashAfter(t, effects, host, ledger, webContainer, asExclusive, func(w *Work) {
			d := w.Declaration
			d.Workloads = []resource.Workload{{ID: "p", Resources: []resource.Ref{"container:web"}}}
			d.Exclusive, d.MayStart = []string{"p"}, []string{"p"}
		})
		expectAllRemoved(t, fmt.Sprintf("crash after %d effects", effects), host, ledger)
	}
}

// The applies of two versions of a resource are both interrupted. Whatever they have left is still the agent's to remove.
func TestDeclarationChangesBetweenCrashes(t *testing.T) {
	for _, form := range []string{
		`{"file":{"path":"/a","content":"%d"}}`,
		`{"directory":{"path":"/a","mode":"070%d"}}`,
		`{"symlink":{"path":"/a","target":"/%d"}}`,
		`{"user":{"name":"ada","uid":200%d}}`,
		`{"group":{"name":"ops","gid":200%d}}`,
		`{"container":{"name":"web","image":"web:%d"}}`,
	} {
		for first := range 6 {
			for second := range 10 {
				host, ledger := newMachineAndLedger()
				for version, effects := range []int{first, second} {
					crashAfter(t, effects, host, ledger, fmt.Sprintf(`{"resources":[`+form+`]}`, version))
				}
				expectAllRemoved(t, fmt.Sprintf("%s with crashes after %d and %d effects", form, first, second), host, ledger)
			}
		}
	}
}

// A container whose creation was never recorded is still recognized as the agent's after a pause has changed it.
func TestUnfinishedContainerSurvivesPause(t *testing.T) {
	host, ledger := newMachineAndLedger()
	const intentSyncAndCreation = 3 // the power fails before the agent records its success
	crashAfter(t, intentSyncAndCreation, host, ledger, webContainer)
	apply(t, host, ledger, webContainer, asStopped)
	host.resources["container:web"]["restart"] = "no" // a real runtime clears the restart policy in a pause
	expectReport(t, apply(t, host, ledger, webContainer), resource.OutcomeChanged, "changed container:web started")
}

// alteringMachine creates containers that read back with another user.
type alteringMachine struct{ *machine }

func (m alteringMachine) Create(r *resource.Resource, text string) error {
	err := m.machine.Create(r, text)
	m.resources[r.Ref()]["user"] = "other"
	return err
}

// A new container that reads back with another user fails. It is still the agent's, so an empty declaration must remove it.
func TestCreationThatReadsBackDifferentlyIsRemoved(t *testing.T) {
	host, ledger := newMachineAndLedger()
	report := mustApply(t, Work{Declaration: parseDeclaration(t, webContainer)}, alteringMachine{host}, ledger)
	expectReport(t, report, resource.OutcomeFailed, "failed container:web")
	expectAllRemoved(t, "altered container", host, ledger)
}

// The agent was interrupted after unpacking an archive, so its ledger entry is pending. The archive is its own if the content
// matches that entry, whatever the state of the files.
func TestArchiveWithUnfinishedCleanupIsNotForeign(t *testing.T) {
	applied := resource.State{"type": "archive", "content": "1", resource.FieldFiles: resource.FilesIntact}
	entry := resource.Owned{Ref: "archive:/a", Pending: true, Applied: applied}
	current := maps.Clone(applied)
	current[resource.FieldFiles] = "upgrade not finished"
	expect.Equal(t, "isForeign for the agent's archive", isForeign(entry, current), false)
	current["content"] = "2"
	expect.Equal(t, "isForeign for another archive", isForeign(entry, current), true)
}
