package cli_test

import (
	"strings"
	"testing"

	"muster.internal/internal/cli/clitest"
)

func TestWarningsHowTo(t *testing.T) {
	t.Parallel()
	module := clitest.ReadPage(t, "how-to/monitor-muster.md").Blocks("yaml")[1]
	f := clitest.StartNodes(t, 2)
	f.Succeed("module add " + f.WriteFile("queue.yaml", module))
	const line = `warning BACKLOG from queue-\w+ and 1 more since [-\d: ]+ UTC: 9000 messages are waiting; add a consumer`
	f.Eventually("module show queue", "# "+line)
	if _, stdout, _ := f.Run("", "status -o json"); strings.Count(stdout, "BACKLOG") != 1 || !strings.Contains(stdout, `"module_warning"`) {
		t.Errorf("the status does not have the warning once:\n%s", stdout)
	}
	f.Eventually("module placements", `(?s)healthy.*healthy`)
	f.Succeed("module placements", `queue-\w+ reports BACKLOG`)
	f.Succeed("audit ls -o json", `(?s)warning_raised.*"module": "queue"`)

	silent := strings.Replace(module, `echo, warning, BACKLOG, "9000 messages are waiting; add a consumer"`, "echo", 1)
	f.Succeed("module add " + f.WriteFile("queue.yaml", silent) + clitest.Wait)
	f.Eventually("audit ls", `(?s)warning_cleared.*warning_cleared`)
	if shown := f.Succeed("module show queue"); strings.Contains(shown, "BACKLOG") {
		t.Errorf("the warning is still shown:\n%s", shown)
	}
}
