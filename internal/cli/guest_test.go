package cli

import (
	"os"
	"strings"
	"testing"

	"muster.internal/api/module"
	"muster.internal/internal/testbed"
)

// TestVirtualMachinesHowTo runs the console blocks of the guide against simulated hypervisors.
func TestVirtualMachinesHowTo(t *testing.T) {
	f := newRebootFleet(t)
	text, err := os.ReadFile("../../docs/how-to/run-virtual-machines.md")
	if err != nil {
		t.Fatal(err)
	}
	page := testbed.Page{Text: string(text)}
	for _, block := range page.Blocks("yaml") {
		if _, err := module.ParseDraft("guide", []byte(block)); err != nil {
			t.Error(err)
		}
	}
	file := f.writeFile("mail.yaml", page.Blocks("yaml")[0]+"rollout: {min_healthy: 0s}\n")
	for _, step := range consoleSteps(page) {
		command := strings.NewReplacer("mail.yaml", file, "--wait", "--wait --timeout 2m", `"burned out"`, "fire").Replace(step.command)
		if command == "status" {
			f.eventually(command, "was lost") // a reader is slower than the planner
		}
		f.expect(step.code, "", command, step.patterns...)
	}
	f.succeed("status -o json", `"kind": "guest_lost",\s+"severity": "critical"`)
	f.succeed("audit ls", `(?s)migration_preparing.*migration_copying.*migration_completed|migration_completed.*migration_copying.*migration_preparing`)
}

func TestFailedMigration(t *testing.T) {
	f := newRebootFleet(t)
	f.succeed("module add --wait --timeout 2m " + f.writeFile("vm.yaml", `{module: vm, place: {replicas: 1}, moves: live, rollout: {min_healthy: 0s},
 resources: [{vm: {name: a, cpus: 1, memory_mib: 64, migration_timeout: 1s, disks: [{name: root, size_mib: 1}]}}]}`))
	f.succeed("node drain web1")
	f.eventually("placement moves", `vm-1 +web1.* web2.* failed +live migration: its node is quiesced; .*it did not finish within 1s`)
	f.succeed("placement moves -o json", `"outcome": "failed"`)
	f.eventually("explain node web1", `vm-1 stays on web1.*: attempt \d to migrate it failed`)
	f.eventually("status", `(?s)guest vm-1.*to migrate it failed.*muster explain placement`)
	f.succeed("placement ls", `vm-1 .*web1.* healthy`)
}
