package cli

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"muster.internal/internal/host/quorumpeer"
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
		case strings.HasPrefix(command, "node expunge"):
			const warning = "it would have no margin"
			f.succeed("quorum status --wait --timeout 2m")
			f.eventually("plan --what-if expunge web2", warning)
			f.succeed("node expunge web2 --reason stolen --dry-run", warning)
			f.expect(exitFailed, "", "node expunge web2 --reason stolen --yes --serial wrong", warning)
		case strings.HasPrefix(command, "quorum rotate"):
			f.eventually("status", "margin 0")
			f.expect(exitConflict, "", "quorum abort", "not preparing")
		}
		f.succeed(strings.ReplaceAll(command, "--wait", "--wait --timeout 2m"), step.patterns...)
	}
	f.succeed("quorum status --wait --timeout 2m", `policy +off: `, `web1 +unlocked +- `)

	path := filepath.Join(f.dir, "bundle.tar.gz")
	f.succeed("support-bundle " + path)
	secrets := memberSecrets(t, filepath.Join(f.dir, "dev"))
	for name, content := range readBundle(t, path) {
		for _, secret := range secrets {
			if slices.ContainsFunc(encodingsOf(secret), func(s string) bool { return strings.Contains(content, s) }) {
				t.Fatalf("%s in the support bundle has a member's key or share", name)
			}
		}
	}
}

// memberSecrets returns the private keys and pieces of the shares that the simulated machines have saved.
func memberSecrets(t *testing.T, dir string) (secrets []string) {
	t.Helper()
	files, _ := filepath.Glob(filepath.Join(dir, "*", "*.json"))
	for _, file := range files {
		text, _ := os.ReadFile(file)
		match := regexp.MustCompile(`"` + quorumpeer.StateFile + `": "([^"]{200,})"`).FindSubmatch(text)
		if match == nil {
			continue
		}
		data, _ := base64.StdEncoding.DecodeString(string(match[1]))
		_, data, _ = bytes.Cut(data, []byte("\n"))
		var saved struct{ Seed, State []byte }
		if err := json.Unmarshal(data, &saved); err != nil {
			t.Fatal(err)
		}
		secrets = append(secrets, string(saved.Seed))
		// Only a few flags and a checksum follow the share.
		for piece := range slices.Chunk(saved.State[len(saved.State)-96:], 16) {
			secrets = append(secrets, string(piece))
		}
	}
	if len(secrets) == 0 {
		t.Fatal("found no member's saved state")
	}
	return secrets
}
