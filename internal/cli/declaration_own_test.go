package cli

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
)

// TestOwnDeclarationWithModules follows docs/how-to/configure-a-node.md against the real
// control plane.
func TestOwnDeclarationWithModules(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 2)
	f.addNode("SIM00001", "web1")
	f.addNode("SIM00002", "web2")
	const wait = " --wait --timeout 2m"
	declare := func(node, text string) string { return "node declare " + node + " " + f.writeFile("own.yaml", text) }

	f.succeed("module add " + f.writeFile("motd.yaml", `
module: motd
place: {each_node: true}
values: {greeting: welcome}
resources:
  - file: {path: /etc/motd, template: "{{ values.greeting }}"}
`) + wait)
	f.succeed(declare("web2", "values: {greeting: staging}") + wait)
	f.eventually("node declaration web2 --all", `file.\w+: staging`)
	f.succeed("node declaration web1 --all", `file.\w+: welcome`)

	const alice = `resources: [{user: {name: alice, shell: /bin/bash, groups: [adm], ssh_keys: [%s]}}]`
	const key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f alice@laptop"
	f.succeed(declare("web2", fmt.Sprintf(alice, key)) + wait)
	f.eventually("node owned web2", `user:alice +created`)
	f.succeed(declare("web2", fmt.Sprintf(alice, "")) + wait)
	f.succeed("node declaration web2 -o yaml", `ssh_keys: \[\]`)

	const own = `
values: {token: hunter2}
resources:
  - file: {path: /etc/issue, content: "mine\n"}
  - file: {path: /etc/key, template: "{{ token }}", secret: true}
`
	f.succeed(declare("web1", own) + wait)
	f.succeed("node declaration web1 --all", `(?s)file:/etc/motd.*file:/etc/issue`)
	for _, format := range []string{"table", "json", "yaml"} {
		shown := f.succeed("node declaration web1 -o " + format)
		if strings.Contains(shown, "hunter2") {
			t.Errorf("-o %s shows the secret", format)
		}
		f.succeed(declare("web1", shown), "unchanged, generation 2")
		f.expect(exitUsage, "", declare("web2", shown)+" --dry-run", "is a hash from redacted output")
	}

	for _, flags := range []string{" --dry-run", ""} {
		f.expect(exitConflict, "", declare("web1", "resources: [{file: {path: /etc/motd, content: x}}]")+flags, "module motd", "file:/etc/motd")
	}
	f.succeed("module add " + f.moduleFile("issue", "each_node: true"))
	f.eventually("node declaration web2 --all", `file:/etc/issue`)
	f.succeed("plan", `web1.*file:/etc/issue`)
	f.succeed(declare("web1", "resources: []") + wait)
	f.eventually("node declaration web1 --all", `file.content: hello`)

	// Restoring a blueprint can bring back a module that conflicts with an own resource.
	old := regexp.MustCompile(`target +(\d+)`).FindStringSubmatch(f.succeed("blueprint target"))[1]
	f.succeed("module rm issue --yes" + wait)
	f.succeed(declare("web1", own) + wait)
	f.succeed("blueprint disable --reason test")
	f.succeed("blueprint set " + old + " --reason test --yes")
	f.succeed("plan", `refused +node web1.* does not get its own file:/etc/issue.* module issue`)
	f.eventually("audit ls -o json", `"omitted": "file:/etc/issue"`)
}
