package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// requirePrograms skips the test unless the programs of a Debian package are installed.
func requirePrograms(t *testing.T, debianPackage string, programs ...string) {
	t.Helper()
	for _, program := range programs {
		if _, err := exec.LookPath(program); err != nil {
			t.Skipf("requires %s (package %s)", program, debianPackage)
		}
	}
}

// readPage returns a page of the documentation.
func readPage(t *testing.T, name string) testbed.Page {
	t.Helper()
	return testbed.Page{Path: name, Text: readText(t, "../../docs/"+name)}
}

// shell runs a script in the test's directory, with this test binary as "muster", and
// returns all its output.
func (f *testFleet) shell(script string) string {
	f.t.Helper()
	self, err := os.Executable()
	if err == nil {
		err = os.Symlink(self, filepath.Join(f.dir, "muster"))
	}
	if err != nil && !os.IsExist(err) {
		f.t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(f.t.Context(), 5*time.Minute)
	defer cancel()
	c := exec.CommandContext(ctx, "sh", "-ec", script)
	c.WaitDelay = time.Second
	c.Dir = f.dir
	c.Env = []string{"PATH=" + f.dir + ":" + os.Getenv("PATH"), "HOME=" + f.dir, "LC_ALL=C.UTF-8"}
	for name, value := range f.vars {
		c.Env = append(c.Env, name+"="+value)
	}
	out, err := c.CombinedOutput()
	if err != nil {
		f.t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

// followPage runs a page's sh blocks, and then its console blocks, whose output must
// match.
func (f *testFleet) followPage(page testbed.Page) {
	f.t.Helper()
	for _, script := range page.Blocks("sh") {
		f.shell(script)
	}
	for _, block := range page.Blocks("console") {
		command, want, _ := strings.Cut(strings.TrimPrefix(block, "$ "), "\n")
		if diff := cmp.Diff(want, f.shell(command)); diff != "" {
			f.t.Errorf("%s (-documented +actual):\n%s", command, diff)
		}
	}
}

func TestAnsibleHowTo(t *testing.T) {
	t.Parallel()
	requirePrograms(t, "ansible-core", "ansible", "ansible-inventory")
	f := newTestFleet(t, 2)
	f.addNode("SIM00001", "web1")
	f.addNode("SIM00002", "web2")
	f.succeed("node label web1 rack=a1")
	f.succeed("node label web2 rack=b2")
	f.succeed("module add --wait --timeout 2m " + f.moduleFile("motd", "each_node: true"))
	f.vars["MUSTER_KEY"] = strings.TrimSpace(f.succeed("key create --scope read_only"))
	f.followPage(readPage(t, "how-to/use-ansible.md"))

	f.succeed("ansible-inventory --host web1", `"ansible_host": \{\s+"__ansible_unsafe": "127\.77\.0\.\d+"`)
	f.expect(exitNotFound, "", "ansible-inventory --host web3", "no host")
}

func TestReplaceAnsibleRolesHowTo(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 1)
	f.addNode("SIM00001", "web1")
	if err := os.CopyFS(filepath.Join(f.dir, "examples"), os.DirFS("../../examples")); err != nil {
		t.Fatal(err)
	}
	f.shell("mkdir .ssh; echo ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f >.ssh/id_ed25519.pub")
	f.followPage(readPage(t, "how-to/replace-ansible-roles.md"))
	f.succeed("node declaration web1 --all", "user:alice", "service:nginx")
}

func TestAnsibleDoesNotRunReportedText(t *testing.T) {
	t.Parallel()
	requirePrograms(t, "ansible-core", "ansible")
	const serial = `{{lookup('pipe','>hacked')}}` // creates a file on the controller
	hardware := sim.Hardware(1)
	hardware.Serial = serial
	f := newTestFleet(t, 1, func(c *dev.Config) { c.Hardware = func(int) *sim.Machine { return hardware } })
	uuid := hardware.UUID
	f.eventually("registration approve-setup --dry-run "+uuid, "dry run")
	f.succeed("registration approve-setup " + uuid + " --hostname localhost --yes --serial " + serial + " --wait --timeout 2m")
	f.eventually("ansible-inventory", "state_in_service")

	// attack prints all variables of an inventory, and reports whether the command ran.
	attack := func(inventory string) (output string, ran bool) {
		f.writeFile("inventory.json", inventory)
		f.writeFile("inventory", "#!/bin/sh\ncat inventory.json\n")
		output = f.shell(`chmod +x inventory; ansible -i inventory muster -m debug -a 'msg="{{ muster_serial }} {{ hostvars }}"'`)
		_, err := os.Stat(filepath.Join(f.dir, "hacked"))
		return output, err == nil
	}
	inventory := f.succeed("ansible-inventory --list")
	if output, ran := attack(inventory); ran || !strings.Contains(output, `"msg": "`+serial) || strings.HasPrefix(output, "localhost") {
		t.Fatalf("command ran: %v\n%s", ran, output)
	}
	unmarked := regexp.MustCompile(`\{\s*"__ansible_unsafe": (".*")\s*\}`).ReplaceAllString(inventory, "$1")
	if output, ran := attack(unmarked); !ran {
		t.Errorf("the attack also fails without __ansible_unsafe, so this test proves nothing:\n%s", output)
	}
}

func TestAnsibleMarksEveryValue(t *testing.T) {
	const template = "{{ x }}"
	inventory, err := newAnsibleInventory([]api.NodeEndpoint{{ID: "n1", Hostname: template, Serial: template, Address: template,
		State: template, Policy: template, Labels: map[string]string{"rack": template}, Modules: []string{template}}})
	if err != nil {
		t.Fatal(err)
	}
	text, err := json.Marshal(inventory.document())
	if err != nil {
		t.Fatal(err)
	}
	marked := []byte(`{"__ansible_unsafe":"` + template + `"}`)
	if bytes.Count(text, marked) != 7 || bytes.Count(text, []byte(template)) != 7 {
		t.Errorf("want the template 7 times, always marked:\n%s", text)
	}
}

func TestAnsibleHostNames(t *testing.T) {
	nodes := []api.NodeEndpoint{{ID: "n0", Hostname: "web1"}}
	want := []string{"web1"}
	for _, hostname := range []string{"", "LocalHost", "all", "muster", "2130706433", "0x7f000001", "twin", "Twin", "n0",
		"state_in_service", "web[1:9]", "web1:22", "-oProxyCommand=x", `{{ lookup("pipe","touch X") }}`} {
		id := "id" + string(rune('a'+len(nodes)))
		nodes, want = append(nodes, api.NodeEndpoint{ID: id, Hostname: hostname}), append(want, id)
	}
	if diff := cmp.Diff(want, ansibleHostNames(nodes)); diff != "" {
		t.Errorf("-want +got:\n%s", diff)
	}
}

func TestAnsibleGroups(t *testing.T) {
	nodes := []api.NodeEndpoint{
		{ID: "n1", Labels: map[string]string{"example.com/rack": "a-1"}},
		{ID: "n2", Labels: map[string]string{"example.com/rack": "a_1"}, Held: api.Disabled},
	}
	inventory, err := newAnsibleInventory(nodes)
	if err != nil {
		t.Fatal(err)
	}
	if g := inventory.groups["label_example_com_rack_a_1"]; g == nil || !cmp.Equal(g.Hosts, []string{"n1"}) || len(inventory.hosts) != 1 {
		t.Errorf("group = %v, hosts = %v; want only n1", g, inventory.hosts)
	}
	nodes[1].Held = ""
	if _, err := newAnsibleInventory(nodes); err == nil || !strings.Contains(err.Error(), "rack=a-1 and label example.com/rack=a_1 would both be") {
		t.Errorf("two labels in one group: %v", err)
	}
}
