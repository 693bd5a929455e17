package cli

import (
	"os"
	"strings"
	"testing"

	"muster.internal/internal/sim"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

const encryptedDataModule = `module: data
place: {each_disk: true}
resources:
  - disk: {id: "{{disk.id}}", identity: "{{disk.identity}}", path: "/data/{{disk.id}}", filesystem: ext4}
`

// The simulated nodes run the real protocol.
func TestEncryptDisksHowTo(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../docs/how-to/encrypt-disks.md")
	if err != nil {
		t.Fatal(err)
	}
	f := newTestFleet(t, 4, func(cfg *dev.Config) {
		cfg.Hardware = func(n int) *sim.Machine {
			m := sim.Hardware(n)
			m.Disks = nil
			m.AddDisks(3, 960e9, true)
			return m
		}
	})
	addNode := func(n string) {
		serial := "SIM0000" + n
		f.eventually("registration approve-setup --dry-run "+serial, "dry run")
		f.succeed("registration approve-setup " + serial + " --hostname web" + n + " --disks " + serial + "-1," + serial + "-2 --yes --serial " + serial)
	}
	for _, n := range []string{"1", "2", "3"} {
		addNode(n)
	}
	f.eventually("machine ls", `(?s)(web\d +SIM\d+ +in_service [^\n]* connected.*){3}`)
	f.eventually("disk ls --unadopted", "SIM00001-3")
	f.succeed("quorum status", "policy +off")
	f.expect(exitUsage, "", "quorum enable --recovery-key AGE-SECRET-KEY-1X", "private key")
	f.expect(exitNotFound, "", "quorum rotate --yes", "there is no quorum")

	for _, step := range consoleSteps(testbed.Page{Text: string(text)}) {
		command, _, redirected := strings.Cut(step.command, " > ")
		if redirected {
			step.patterns = []string{`"recovery":`}
		}
		switch {
		case strings.HasPrefix(command, "node label web4"):
			f.succeed("module add --wait --timeout 2m " + f.writeFile("data.yaml", encryptedDataModule))
			f.succeed("node declaration web1 --all", `encrypted"?: true`)
			addNode("4")
			f.eventually("quorum status", `web4 +it has no label rack`)
			f.eventually("plan", `web4.* is not in service yet: it has not joined a quorum`)
		case strings.HasPrefix(command, "quorum rotate"):
			f.eventually("status", "margin 0")
			f.expect(exitConflict, "", "quorum abort", "not preparing")
		}
		f.succeed(strings.ReplaceAll(command, "--wait", "--wait --timeout 2m"), step.patterns...)
	}
	f.succeed("quorum status --wait --timeout 2m", `policy +off: `, `web1 +unlocked +- `)
}
