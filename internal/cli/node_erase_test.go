package cli

import (
	"os"
	"strings"
	"testing"

	"muster.internal/internal/testbed"
)

// TestRemoveAMachineHowTo runs the page's commands on simulated machines. Only web2 has a
// confirmed BMC.
func TestRemoveAMachineHowTo(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../docs/how-to/remove-a-machine.md")
	if err != nil {
		t.Fatal(err)
	}
	f := newTestFleet(t, 4)
	for _, n := range []string{"1", "2", "3", "4"} {
		f.eventually("registration approve-setup --dry-run SIM0000"+n, "dry run")
		f.succeed("registration approve-setup SIM0000" + n + " --hostname web" + n + " --yes --serial SIM0000" + n)
	}
	f.eventually("machine ls", `(?s)( connected.*){4}`)
	_, address := f.dev.BMC(2)
	f.succeed("bmc confirm web2 --address " + address + " --username admin --password-file " + f.dev.BMCPasswordFile() + " --yes")

	for _, step := range consoleSteps(testbed.Page{Text: string(text)}) {
		command := strings.NewReplacer("--wait", "--wait --timeout 2m", `"mainboard failure"`, "failure", `"pulled both power cords"`, "unplugged", `"end of lease"`, "lease").Replace(step.command)
		serial := ""
		if _, rest, found := strings.Cut(command, " web"); found {
			serial = "SIM0000" + rest[:1] + "\n"
		}
		f.expect(step.code, serial, command, step.patterns...)
		if strings.HasPrefix(command, "node graceful-remove web1") {
			f.eventually("node show web1", "decommissioned")
		}
	}
	f.succeed("erasure certificate SIM00001-1", "signature")
	f.eventually("power status web2", `web2 +off`)
	f.expect(exitConflict, "", "power on web2", "expunged")
	f.expect(exitConflict, "", "node erase web2 --dry-run", "already erased")
	if audit := f.succeed("audit ls --limit 1000 -o json", "boot_to_erase"); strings.Contains(audit, "expunged_seen_on") {
		t.Error("an erasure was recorded as the return of an expunged machine")
	}
}
