package agent

import (
	"maps"
	"testing"

	"muster.internal/api/resource"
	"muster.internal/internal/testbed/expect"
)

// Confirm compares an entry from the control plane's copy of a lost ledger with the resource's current state.
// An entry that matches is accepted. A created resource that differs comes back as pending, and any other mismatch is an error.
func TestConfirm(t *testing.T) {
	const file, created, adopted = "file:/a", resource.OriginCreated, resource.OriginAdopted
	applied := resource.State{"type": "file", "content": "sha256:1"}
	found := resource.State{"type": "file", "content": "sha256:0"}
	createdFile := resource.Owned{Ref: file, Origin: created, Applied: applied}
	pendingFile := resource.Owned{Ref: file, Origin: created, Applied: applied, Pending: true}
	adoptedFile := resource.Owned{Ref: file, Origin: adopted, Applied: applied, Found: found, Original: "o/1"}
	conflictingFile := adoptedFile
	conflictingFile.Conflict = true
	pausedService := resource.Owned{Ref: "service:a", Origin: created, Stopped: true, Applied: resource.State{"running": "yes", "enabled": "yes"}}
	pausedContainer := resource.Owned{
		Ref: "container:a", Origin: created, Stopped: true, Applied: resource.State{"running": "yes", "image": "a", "restart": "always"},
	}
	service, container := pausedService, pausedContainer
	service.Stopped, container.Stopped = false, false
	for name, tc := range map[string]struct {
		entry       resource.Owned
		current     resource.State
		hasBackup   bool
		wantErr     string // a part of the error
		wantPending bool
	}{
		"as it was left":            {entry: createdFile, current: applied},
		"created but still pending": {entry: pendingFile, current: applied},
		"gone":                      {entry: createdFile, wantErr: "it no longer exists"},
		"changed since":             {entry: createdFile, current: found, wantPending: true},
		"adopted":                   {entry: adoptedFile, current: applied, hasBackup: true},
		"adopted, backup missing":   {entry: adoptedFile, current: applied},
		"in conflict":               {entry: conflictingFile, current: found, hasBackup: true},
		"a paused service":          {entry: pausedService, current: resource.State{"running": "no", "enabled": resource.Blocked}},
		"a paused container":        {entry: pausedContainer, current: resource.State{"running": "no", "image": "a", "restart": "no"}},
		"paused, then replaced":     {entry: pausedContainer, current: resource.State{"running": "no", "image": "b"}, wantPending: true},
		"a crashed service":         {entry: service, current: resource.State{"running": "no", "enabled": "yes", "failure": "exited"}},
		"a service that someone stopped": {
			entry: service, current: resource.State{"running": "no", "enabled": "yes"}, wantErr: "running is no and should be yes",
		},
		"a crashed container": {
			entry: container, current: resource.State{"running": "no", "image": "a", "restart": "always", "failure": "exited"},
		},
		"replaced, then crashed": {
			entry: container, current: resource.State{"running": "no", "image": "b", "failure": "exited"}, wantPending: true,
		},
		"no applied state": {entry: resource.Owned{Ref: file, Origin: created}, current: applied, wantErr: "does not record"},
		"adopted, changed since": {
			entry: resource.Owned{Ref: file, Origin: adopted, Applied: applied}, current: found,
			wantErr: "content is sha256:0 and should be sha256:1",
		},
		"an action": {entry: resource.Owned{Ref: "action:x", Applied: resource.State{"command": "x"}}, current: applied, wantErr: "action"},
	} {
		t.Run(name, func(t *testing.T) {
			got, err := Confirm(tc.entry, tc.current, tc.hasBackup)
			expectErrorText(t, "Confirm", err, tc.wantErr)
			if err != nil {
				return
			}
			expect.Equal(t, "Origin", got.Origin, tc.entry.Origin)
			expect.Equal(t, "Pending", got.Pending, tc.wantPending)
			if !tc.hasBackup {
				expect.Equal(t, "the path of the missing backup", got.Original, "")
			}
		})
	}
}

func createdFileEntry(ref resource.Ref) resource.Owned {
	return resource.Owned{Ref: ref, Origin: resource.OriginCreated, Applied: resource.State{"type": "file"}}
}

func noBackups(string) bool { return false }

// The ledger takes precedence over the mirror, and missing or unreadable resources are not restored.
func TestRecover(t *testing.T) {
	host, ledger := newMachineAndLedger()
	var mirror []resource.Owned
	for _, ref := range []resource.Ref{"file:/known", "file:/intact", "file:/gone", "file:/unreadable"} {
		mirror = append(mirror, createdFileEntry(ref))
		host.resources[ref] = resource.State{"type": "file"}
	}
	ledger.entries["file:/known"] = resource.Owned{Ref: "file:/known", Origin: resource.OriginFound}
	delete(host.resources, "file:/gone")
	host.unreadable["file:/unreadable"] = 1

	recovered, rejected, err := Recover(mirror, host, ledger, noBackups)
	expect.NoError(t, "Recover", err)
	expect.Equal(t, "the number of recovered entries (only /intact)", recovered, 1)
	expect.Len(t, "the rejected entries (/gone and /unreadable)", rejected, 2)
	expect.Equal(t, "the durable origin of /intact", ledger.durable["file:/intact"].Origin, resource.OriginCreated)
	expect.Equal(t, "the origin of /known", ledger.entries["file:/known"].Origin, resource.OriginFound)
}

func TestRecoverFailsWithUnwritableLedger(t *testing.T) {
	host := newFakeMachine()
	host.resources["file:/intact"] = resource.State{"type": "file"}
	_, _, err := Recover([]resource.Owned{createdFileEntry("file:/intact")}, host, newLedger(&powerSupply{effectsLeft: 0}), nil)
	expect.ErrorIs(t, "Recover", err, errPowerLost)
}

// A workload is not running when a lost ledger is recovered, because the agent had halted it or never finished creating it. The
// agent must take it back and run it, unless it has another image, and is thus somebody else's.
func TestRecoverWorkloadsThatDoNotRun(t *testing.T) {
	const service = `{"resources":[{"service":{"name":"web"}}]}`
	for name, tc := range map[string]struct {
		text    string
		pending bool // otherwise halted
		changes resource.State
		want    string // "" if the entry must be rejected
	}{
		"service without its disk":   {text: service, want: "changed service:web.service started"},
		"expunged service":           {text: service, changes: resource.State{"enabled": "no"}, want: "changed service:web.service started"},
		"container without its disk": {text: webContainer, want: "changed container:web started"},
		"expunged container":         {text: webContainer, changes: resource.State{"restart": "no"}, want: "changed container:web started"},
		"replaced container":         {text: webContainer, changes: resource.State{"image": "other"}},
		"container that never ran":   {text: webContainer, pending: true, want: "changed container:web created"},
		"foreign container":          {text: webContainer, pending: true, changes: resource.State{"image": "other"}},
	} {
		t.Run(name, func(t *testing.T) {
			host, ledger := newMachineAndLedger()
			apply(t, host, ledger, tc.text)
			entry := ledger.All()[0]
			entry.Pending, entry.Halted = tc.pending, !tc.pending
			host.resources[entry.Ref]["running"] = "no"
			maps.Copy(host.resources[entry.Ref], tc.changes)

			// The ledger is lost, and recovered from a copy of the entry.
			ledger = newLedger(host.powerSupply)
			recovered, _, err := Recover([]resource.Owned{entry}, host, ledger, nil)
			expect.NoError(t, "Recover", err)
			if tc.want == "" {
				expect.Equal(t, "the number of recovered entries", recovered, 0)
				return
			}
			expect.Equal(t, "the number of recovered entries", recovered, 1)
			expectReport(t, apply(t, host, ledger, tc.text), resource.OutcomeChanged, tc.want)
		})
	}
}

// The agent changes a file from 1 to 2, and loses its ledger before the control plane has the new copy. The file must be managed
// again if it matches the declaration, and be left alone if somebody has edited it.
func TestRecoverFromStaleCopy(t *testing.T) {
	declare := func(content string) string {
		return `{"resources":[{"file":{"path":"/a","content":"` + content + `"}}]}`
	}
	for name, tc := range map[string]struct {
		editedByHand bool
		declared     []string // after the recovery, in order
		wantManaged  bool
		wantReason   string // in the first report
	}{
		"as declared": {declared: []string{declare("2"), declare("3")}, wantManaged: true},
		"edited by hand": {
			editedByHand: true, declared: []string{declare("2"), declare("3")},
			wantReason: reasonNotAsRecorded + `; set "adopt": true and "resolve": "take" to change it`,
		},
		"undeclared": {editedByHand: true, declared: []string{`{"resources":[]}`}, wantReason: reasonNotAsRecorded},
	} {
		t.Run(name, func(t *testing.T) {
			host, ledger := newMachineAndLedger()
			apply(t, host, ledger, declare("1"))
			stale := ledger.All()
			apply(t, host, ledger, declare("2"))
			if tc.editedByHand {
				host.resources["file:/a"]["content"] = "theirs"
			}
			before := maps.Clone(host.resources["file:/a"])

			ledger = newLedger(host.powerSupply)
			_, rejected, err := Recover(stale, host, ledger, nil)
			if err != nil {
				t.Fatalf("Recover: %v", err)
			}
			expect.Empty(t, "the entries that were rejected before an apply could decide", rejected)
			for i, text := range tc.declared {
				reason := apply(t, host, ledger, text).Lines[0].Reason
				if i == 0 && reason != tc.wantReason {
					t.Errorf("the first report says %q, want %q", reason, tc.wantReason)
				}
			}
			if changed := !maps.Equal(host.resources["file:/a"], before); changed != tc.wantManaged {
				t.Errorf("the file has changed: %t, want %t", changed, tc.wantManaged)
			}
			if _, managed := ledger.Get("file:/a"); managed != tc.wantManaged {
				t.Errorf("the file is in the ledger: %t, want %t", managed, tc.wantManaged)
			}
		})
	}
}

// The differing field is one that an interrupted creation can also leave behind, so it does not show that the resource is
// somebody else's. The agent must correct it as drift, as it would have with its ledger.
func TestRecoverRepairsWhatTheAgentCreated(t *testing.T) {
	for name, tc := range map[string]struct {
		text    string
		changes resource.State
		want    string
	}{
		"a user with other keys": {
			text:    `resources: [{user: {name: ops, ssh_keys: [` + testKey + `]}}]`,
			changes: resource.State{"ssh_keys": "other"},
			want:    "changed user:ops updated drift",
		},
		"a container that someone stopped": {
			text:    webContainer,
			changes: resource.State{"running": "no"},
			want:    "changed container:web updated drift",
		},
	} {
		t.Run(name, func(t *testing.T) {
			host, ledger := newMachineAndLedger()
			apply(t, host, ledger, tc.text)
			mirror := ledger.All()
			ref := mirror[0].Ref
			want := maps.Clone(host.resources[ref])
			maps.Copy(host.resources[ref], tc.changes)

			ledger = newLedger(host.powerSupply)
			_, rejected, err := Recover(mirror, host, ledger, noBackups)
			expect.NoError(t, "Recover", err)
			expect.Empty(t, "the rejected entries", rejected)
			expectReport(t, apply(t, host, ledger, tc.text), resource.OutcomeChanged, tc.want)
			expect.Equal(t, "the resource after the next apply", host.resources[ref], want)
		})
	}
}
