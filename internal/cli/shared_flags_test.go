package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
)

// TestSharedFlagsAcrossTree checks each command's flags against its name and traits,
// and that a shared flag has one description everywhere.
func TestSharedFlagsAcrossTree(t *testing.T) {
	destructiveVerb := regexp.MustCompile(`^(rm|rm-.*|.*-remove|revoke|expunge|retire|forget|prune|break|decommission|factory-reset|approve-setup|cancel-setup)$`)
	usages := map[string]string{}
	forEachCommand(func(path []string, c *cobra.Command) {
		if destructiveVerb.MatchString(c.Name()) && !trait.Has(c, trait.Destructive) {
			t.Errorf("%s is not marked destructive", c.CommandPath())
		}
		for flag, want := range map[string]bool{
			"yes":     acceptsYes(c),
			"serial":  acceptsSerial(c),
			"dry-run": trait.Has(c, trait.Previewable),
			"wait":    trait.Has(c, trait.Async),
			"watch":   trait.Has(c, trait.Watchable),
		} {
			f := c.LocalFlags().Lookup(flag)
			if (f != nil) != want {
				t.Errorf("%s: has --%s = %v, want %v", c.CommandPath(), flag, f != nil, want)
			}
			if f != nil {
				if usages[flag] = cmp.Or(usages[flag], f.Usage); usages[flag] != f.Usage {
					t.Errorf("%s: --%s is described differently than elsewhere", c.CommandPath(), flag)
				}
			}
		}
		if strings.HasPrefix(c.Short, "List ") && !c.HasSubCommands() && !trait.Has(c, trait.Watchable) {
			t.Errorf("%s is a list without --watch", c.CommandPath())
		}
		if acceptsSerial(c) && !strings.Contains(strings.Join(strings.Fields(scriptingHelp), " "), strings.Join(path, " ")) {
			t.Errorf("the scripting topic does not say that %s needs --serial", c.CommandPath())
		}
		inTopic := len(path) == 2 && strings.Contains(removalHelp, "  "+strings.Join(path, " ")+" ")
		if trait.Has(c, trait.Removal) && !(inTopic && strings.Contains(c.Long, "muster help removal")) {
			t.Errorf("%s and the removal topic do not refer to each other", c.CommandPath())
		}
	})
}

// TestDestructiveCommandsChangeNothingUnconfirmed runs every command that has
// --dry-run with that flag, and every destructive one without an answer and with a
// wrong answer. None may write an audit entry.
func TestDestructiveCommandsChangeNothingUnconfirmed(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 2)
	f.addNode("SIM00001", "web1")
	f.eventually("registration approve-setup --dry-run SIM00002", "dry run")
	f.succeed("module add --wait --timeout 2m " + f.moduleFile("motd", "each_node: true"))
	f.expect(exitOK, "value\n", "secret set smtp")
	f.expect(exitOK, "a long enough password\n", "operator create maria")
	f.succeed("machine import " + f.writeFile("machines.csv", "serial,hostname\nLATER01,later\n"))
	f.expect(exitOK, f.adminPassword(), "login --context lab")
	idOf := func(command, field string) string {
		var object map[string]any
		if err := json.Unmarshal([]byte(f.succeed(command+" -o json")), &object); err != nil {
			t.Fatal(err)
		}
		id, _ := object[field].(string)
		return cmp.Or(id, "no-"+field)
	}
	f.succeed("ca rotate")
	f.succeed("package add " + f.writeFile("muster-host_1.0.0_amd64.deb", debMagic))
	arguments := map[string]string{
		"ca retire":                  "--force",
		"apply":                      "-f " + f.moduleFile("issue", "each_node: true"),
		"blueprint prune":            "",
		"blueprint set":              "1 --reason test",
		"boot decommission":          "web1",
		"booter rm":                  "dev",
		"claim break":                idOf("claim add web1 --holder nomad", "claim_id") + " --reason test",
		"context rm":                 "lab",
		"disk expunge":               "SIM00001-1 --reason test",
		"disk graceful-remove":       "SIM00001-1",
		"disk replace":               "SIM00001-1 --by /dev/sdz",
		"firmware minimum rm":        "Acme Disk",
		"image rm":                   "simulated-1",
		"key revoke":                 idOf("key create --scope read_only", "id"),
		"machine forget":             "SIM00001",
		"machine import":             f.writeFile("more.csv", "serial\nLATER02\n"),
		"machine ownership":          "web1 shared",
		"machine rm-expected":        "later",
		"machine shared rm":          "serial ABC",
		"master-key allow":           "web1",
		"master-key rotate":          "",
		"module add":                 f.moduleFile("issue", "each_node: true"),
		"module rm":                  "motd",
		"module set-desired":         "motd 1",
		"node label":                 "web1 rack=r1",
		"disk label":                 "SIM00001-1 class=fast",
		"node declare":               "web1 " + f.writeFile("web1.yaml", "resources: []\n"),
		"node expunge":               "web1 --reason test",
		"node fence":                 "web1 --confirm-off --reason test",
		"node graceful-remove":       "web1",
		"node no-provision":          "web1",
		"node resume":                "web1",
		"node quiesce":               "--selector host=web1",
		"node reboot":                "web1",
		"node retire":                "web1",
		"node revoke":                "web1 app",
		"package rm":                 "1.0.0",
		"operator rm":                "maria",
		"registration approve-setup": "SIM00002",
		"registration cancel-setup":  "SIM00002",
		"registration disable":       "web1",
		"registration factory-reset": "web1",
		"registration rm":            "SIM00002",
		"quorum abort":               "",
		"quorum enable":              "--recovery-key age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p",
		"quorum disable":             "",
		"rollout resume":             "motd --force --reason test",
		"rollout undo":               "motd",
		"secret set":                 "smtp",
		"node rename":                "web1 web9",
		"secret rm":                  "smtp",
		"token revoke":               idOf("token issue", "id"),
		"webhook rm":                 idOf("webhook add alerts http://127.0.0.1:1 --kind firmware", "name"),
	}
	// "node add" shares approveSetup with approve-setup. A provider needs a database
	// server, so "provider rm" is run on one that does not exist.
	arguments["provider rm"] = "app"
	// The control plane refuses these, and the dry run must do so in the same words.
	refusals := map[string]string{
		"blueprint set":              "does not differ",
		"booter rm":                  "booter",
		"quorum abort":               "there is no quorum",
		"disk replace":               "/dev/sdz",
		"firmware minimum rm":        "Acme",
		"image rm":                   "simulated-1",
		"machine forget":             "nothing to resolve",
		"node fence":                 "expunge",
		"node revoke":                "app",
		"provider rm":                "app",
		"registration factory-reset": "claim",
		"rollout resume":             "has ended",
		"rollout undo":               "no earlier version",
	}
	operatorChanges := func() int {
		entries, err := api.All(t.Context(), f.dev.Fleet().Audit, api.AuditFilter{})
		if err != nil {
			t.Fatal(err)
		}
		return len(slices.DeleteFunc(entries, func(e api.AuditEntry) bool {
			return !strings.HasPrefix(e.Actor, "operator:") || api.IsRefusalSubject(e.Subject)
		}))
	}
	before := operatorChanges()
	digits := regexp.MustCompile(`\d+`) // durations differ between two runs
	forEachCommand(func(path []string, c *cobra.Command) {
		name := strings.Join(path, " ")
		if !trait.Has(c, trait.Previewable) || name == "node add" || path[0] == "recovery" || path[0] == "power" || path[0] == "bmc" ||
			path[0] == "erasure" || name == "disk erase" || name == "node erase" || name == "quorum rotate" || name == "placement release" { // their own tests cover those
			return
		}
		args, ok := arguments[name]
		if !ok {
			t.Fatalf("add arguments for %s to this test", name)
		}
		if reason, refused := refusals[name]; refused {
			confirmed := ""
			if acceptsYes(c) {
				confirmed = " --yes"
			}
			if acceptsSerial(c) {
				confirmed += " --serial SIM00001"
			}
			code, _, want := f.runCommand("", name+" "+args+confirmed)
			dryCode, _, got := f.runCommand("", name+" "+args+" --dry-run")
			if code == exitOK || dryCode != code || !strings.Contains(got, reason) || digits.ReplaceAllString(got, "") != digits.ReplaceAllString(want, "") {
				t.Errorf("%s exits with %d:\n%sand its dry run with %d:\n%s", name, code, want, dryCode, got)
			}
		} else if code, stdout, stderr := f.runCommand("", name+" "+args+" --dry-run -o json"); code != exitOK {
			t.Errorf("the dry run of %s exits with %d:\n%s", name, code, stderr)
		} else if trait.Has(c, trait.Disruptive) && name != "machine import" && (!strings.Contains(stdout, `"impact": {`) || strings.Contains(stdout, "the effect on placements")) {
			t.Errorf("the dry run of %s has no impact preview:\n%s", name, stdout)
		}
		if _, refused := refusals[name]; refused && trait.Has(c, trait.Disruptive) { // the refusal comes first
			if code, _, stderr := f.runCommand("", name+" "+args); code == exitOK || !strings.Contains(stderr, refusals[name]) || strings.Contains(stderr, "[y/N]") {
				t.Errorf("%s exits with %d, want a refusal without a prompt:\n%s", name, code, stderr)
			}
			return
		} else if trait.Has(c, trait.Destructive) {
			f.expect(exitFailed, "", name+" "+args, "nothing was changed")
			f.expect(exitFailed, "no\n", name+" "+args, "nothing was changed")
		}
		if acceptsSerial(c) { // SIM00001-1 is half of a mirror, so its removal needs the serial number
			f.expect(exitFailed, "y\n", name+" "+args, "is not the serial number")
			if !strings.HasSuffix(name, "approve-setup") {
				f.expect(exitFailed, "", name+" "+args, `Type the serial number of [^\n]*web1 \(`)
				f.expect(exitFailed, "", name+" "+args+" --yes --serial WRONG --dry-run", "is not the serial number")
			}
			if name == "node graceful-remove" {
				args += " --erase"
			}
			f.expect(exitUsage, "", name+" "+args+" --yes", "requires --serial")
			f.expect(exitFailed, "", name+" "+args+" --yes --serial WRONG", "is not the serial number")
		}
		if after := operatorChanges(); after != before {
			t.Fatalf("%s changed something", name)
		}
	})
	f.expect(exitUsage, "", "node retire --selector host=web1 --yes", "each match must be confirmed")
	f.expect(exitUsage, "", "disk graceful-remove --selector node=web1 --yes --serial SIM00001-1", "single target")
	f.expect(exitFailed, "", "disk graceful-remove --selector node=web1 --yes", "requires --serial")
	if operatorChanges() != before {
		t.Fatal("--selector with --yes changed something without a serial number")
	}
	f.succeed("node cordon web1 --dry-run", "would cordon node web1")
	f.expect(exitUsage, "", "boot set web1 --image absent", "error: --image: there is no image absent")
	f.succeed("module rm motd --dry-run", "would remove module motd", "web1")
	f.expect(exitOK, "y\n", "secret rm smtp", `Remove secret smtp\? \[y/N\]`)
	f.succeed("operator rm maria --yes")
	f.succeed("disk graceful-remove SIM00001-1 --yes --serial SIM00001-1", "will be removed")
}

func TestWaitReturnsWhenChangeTookEffect(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 2)
	f.addNode("SIM00001", "web1")
	f.addNode("SIM00002", "web2")
	const wait = " --wait --timeout 2m"

	f.succeed("node declare web2 "+f.writeFile("web2.yaml", "resources:\n- file: {path: /etc/motd, content: hi}\n")+wait, "done")
	f.succeed("node report web2", `generation +[1-9]`)
	f.succeed("module add " + f.moduleFile("issue", "each_node: true") + wait)
	f.succeed("placement ls", `(?s)placed.*placed`)
	f.expect(exitFailed, "", "module add "+f.moduleFile("big", "replicas: 1, where: {rack: none}")+" --yes"+wait, "big")
	f.succeed("module rm big --yes" + wait)

	f.succeed("node cordon web1 -o json", `"policy": "no_provision"`)
	f.succeed("node drain web1 -o json"+wait, `"state": "quiesced"`)
	f.succeed("node uncordon web1 -o yaml"+wait, `\nstate: in_service`)
	f.succeed("node reboot web1" + wait)
	f.succeed("machine ls", `web1 +SIM00001 +in_service`)
	f.succeed("node rekey web1" + wait)
	f.succeed("module rm issue --yes" + wait)
	f.succeed("placement ls", "no placements")

	// A claim blocks the drain, so the wait times out and the drain stays requested.
	f.succeed("claim add web1 --holder nomad")
	f.expect(exitFailed, "", "node drain web1 --wait --timeout 1s", "timed out after 1s")
	f.succeed("machine ls", `web1 +SIM00001 +quiesce `)
	web1, err := findNode(t.Context(), f.dev.Fleet(), "web1")
	if err != nil {
		t.Fatal(err)
	}
	if pending, err := nodeReachesPolicy(f.dev.Fleet(), &web1)(t.Context()); err != nil || !strings.Contains(pending, "nomad") {
		t.Errorf("the drain waits for %q, %v; want the claim's holder", pending, err)
	}
	f.expect(exitUsage, "", "node drain web1 --timeout 1s", "requires --wait")

	f.succeed("node graceful-remove web2 --yes -o json"+wait, `"state": "decommissioned"`)
	f.succeed("node expunge web1 --reason test --yes --serial SIM00001 -o json"+wait, `"state": "decommissioned"`)
}

func TestWatchPrintsChangesUntilInterrupted(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 0)
	out := &outputBuffer{written: make(chan struct{}, 1)}
	e := f.newEnv("")
	e.stdout, e.stderr = out, out
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	done := make(chan int, 1)
	go func() { done <- run(ctx, e, []string{"secret", "ls", "--watch", "-o", "yaml"}) }()
	out.waitFor(t, `^\[\]\n`)
	f.expect(exitOK, "value\n", "secret set smtp")
	out.waitFor(t, `^\[\]\n---\n- name: smtp\n`)
	interrupt()
	if code := <-done; code != exitOK || strings.Count(out.String(), "smtp") != 1 {
		t.Errorf("exit code %d:\n%s", code, out)
	}
}

func TestWatchIgnoresAges(t *testing.T) {
	fingerprint := func(table string) string { return string((&app{}).watchFingerprint([]byte(table))) }
	before := fingerprint("web1  now  in_service\n")
	if before != fingerprint("web1  12s ago  in_service\n") || before == fingerprint("web1  now  quiesced\n") {
		t.Error("a table must be printed again for a new state, and not for a new age")
	}
}

func TestWatchIgnoresHeartbeats(t *testing.T) {
	for _, format := range []string{"json", "yaml"} {
		a := &app{}
		a.output = format
		fingerprint := func(at time.Time, linked bool) string {
			var out strings.Builder
			if err := a.writeStructured(&out, []api.Node{{LastSeen: &at, Link: &api.NodeLink{LastLinked: at, Linked: linked}}}); err != nil {
				t.Fatal(err)
			}
			return string(a.watchFingerprint([]byte(out.String())))
		}
		if before := fingerprint(noon, true); before != fingerprint(noon.Add(time.Minute), true) || before == fingerprint(noon, false) {
			t.Errorf("%s must be printed again for a disconnection, and not for a heartbeat", format)
		}
	}
}
