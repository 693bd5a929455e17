package cli

import (
	"strings"
	"testing"
)

// TestNetworksHowTo runs the console block of the guide. TestNetworkInVM applies its module to a kernel.
func TestNetworksHowTo(t *testing.T) {
	t.Parallel()
	page, f := readPage(t, "how-to/configure-networks.md"), newWebNodes(t)
	f.succeed("budget set --min-healthy 0s")
	file := f.writeFile("network.yaml", page.Blocks("yaml")[0])
	for _, step := range consoleSteps(page) {
		f.expect(step.code, "", strings.Replace(step.command, "network.yaml", file, 1), step.patterns...)
	}
	f.succeed("node declaration web2 --all --output json", `10\.20\.0\.12/24`, `fd00:20::12/64`)
	f.succeed("node label web2 host=13")
	f.eventually("node declaration web2 --all --output json", `10\.20\.0\.13/24`)

	wrong := strings.NewReplacer("{{ node.address }}", "192.0.2.1", "10.20.0.{{ node.labels.host }}", "{{ node.address }}").Replace(page.Blocks("yaml")[0])
	f.expect(exitFailed, "", "module add "+f.writeFile("network.yaml", wrong+"confirm: 1s\n")+" --wait --timeout 2m", "reverted the change: the agent could not reach the control plane")
	f.eventually("rollout ls network", `back to version 1 +completed`)
}
