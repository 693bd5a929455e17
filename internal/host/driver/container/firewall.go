package container

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/moby/moby/client"

	"muster.internal/internal/host/tool"
)

const lostRulesReason = "its network is cut off, because Docker's firewall rules were deleted, as by \"flush ruleset\" in nftables.conf; " +
	"a restart of docker.service restores them"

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

// stoppedByRestart returns the names of the containers that a restart of Docker would interrupt. That always
// includes the running container with the given name. It returns nil if Docker does not answer.
func (e *engine) stoppedByRestart(name string) (all []string) {
	ctx, cancel := context.WithTimeout(context.Background(), engineTimeout)
	defer cancel()
	if daemon, err := e.api.Info(ctx, client.InfoOptions{}); err == nil && daemon.Info.LiveRestoreEnabled {
		return []string{name}
	}
	running, err := e.api.ContainerList(ctx, client.ContainerListOptions{})
	if err != nil {
		return nil
	}
	for _, c := range running.Items {
		// A linked container also has names such as /web/db.
		i := slices.IndexFunc(c.Names, func(name string) bool { return strings.Count(name, "/") == 1 })
		if i >= 0 {
			all = append(all, c.Names[i][1:])
		}
	}
	slices.Sort(all)
	return all
}

// isRunningOnBridge reports whether the container runs, and its traffic passes through a bridge of the runtime.
func (i *containerInfo) isRunningOnBridge() bool {
	mode := i.HostConfig.NetworkMode
	isBridged := !mode.IsHost() && !mode.IsNone()
	return isBridged && i.isRunning()
}
