package container

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"time"

	"muster.internal/internal/host/tool"
)

const lostRulesReason = "its network is cut off, because Docker's firewall rules were deleted, as by \"flush ruleset\" in nftables.conf; " +
	"restart docker.service, and list the firewall's files in its restart_on"

// A firewall notices when the rules that Docker gave iptables are gone. Docker adds them only when it starts.
type firewall struct {
	dir  string // holds Docker's PID file, and the marks of the rules that were seen
	list func(table, chain string) (string, error)
}

func listRules(table, chain string) (string, error) {
	out := &tool.Tail{Limit: 1 << 20}
	err := tool.RunTo(out, []string{"iptables", "--wait", "--table", table, "--list-rules", chain}, 10*time.Second, nil)
	return out.String(), err
}

// hasLostRules reports whether the running Docker daemon had rules that are now missing. Their absence alone
// means nothing, because Docker can be told not to use iptables.
func (f firewall) hasLostRules() (lost bool) {
	if f.list == nil {
		return false
	}
	daemon, err := os.ReadFile(filepath.Join(f.dir, "docker.pid"))
	if err != nil {
		return false // the runtime is not Docker
	}
	for table, chain := range map[string]string{"nat": "PREROUTING", "filter": "FORWARD"} {
		rules, err := f.list(table, chain)
		if err != nil {
			continue // nothing is known about this table
		}
		mark := filepath.Join(f.dir, "muster-host-docker-"+table)
		markedFor, _ := os.ReadFile(mark)
		wasSeen := bytes.Equal(markedFor, daemon)
		if !strings.Contains(rules, "-j DOCKER") {
			lost = lost || wasSeen
		} else if !wasSeen {
			_ = os.WriteFile(mark, daemon, 0o644) // if this fails, the next apply tries again
		}
	}
	return lost
}

// isRunningOnBridge reports whether the container runs, and its traffic passes through a bridge of the runtime.
func (i *containerInfo) isRunningOnBridge() bool {
	mode := i.HostConfig.NetworkMode
	isBridged := !mode.IsHost() && !mode.IsNone()
	return isBridged && i.isRunning()
}
