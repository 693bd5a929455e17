package dev

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sim"
)

// netbootDownFile names a file in the state directory. While the file exists, the machines' firmware gets
// no answer from the booter.
const netbootDownFile = "netboot-down"

// load runs the firmware and returns the kernel that it has loaded. The machine boots from its EFI
// partitions only if netbootDownFile exists, or if the previous boot tried a new image from the
// network and its agent never connected. A network request that times out does not cause a boot from
// disk, because simulated timeouts are so short that a busy computer misses them.
func (m *machine) load(ctx context.Context, f *sim.Firmware) (sim.Boot, error) {
	m.mu.Lock()
	diskArgs := m.hw.BootArgs()
	trialFailed := m.isOnTrial
	m.isOnTrial = false
	m.mu.Unlock()
	_, err := os.Stat(m.netbootDown)
	isNetbootDown := err == nil
	switch {
	case diskArgs != nil && (isNetbootDown || trialFailed):
		args, err := agent.ParseArgs(strings.Join(diskArgs, " "))
		m.emitf(StageFirmware, "muster: booting %s from disk", api.ParseImageRef(args.Image).Name)
		return sim.Boot{Args: diskArgs}, err
	case isNetbootDown:
		return sim.Boot{}, sim.ErrNoOffer
	}
	defer m.wire.http.CloseIdleConnections()
	return f.Run(ctx, m.wire)
}

// beginTrial records the kernel arguments of this boot. If a node is booting another image than the
// one on its EFI partitions, the boot is a trial: unless the agent connects, the next boot falls back
// to the disk.
func (m *machine) beginTrial(kernelArgs []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.cmdline = strings.Join(kernelArgs, " ")
	// A command line that does not parse names no image, so the errors can be ignored.
	booted, _ := agent.ParseArgs(m.cmdline)
	onDisk, _ := agent.ParseArgs(strings.Join(m.hw.BootArgs(), " "))
	isNodeImage := booted.Mode == string(agent.RoleNode) && booted.Image != ""
	m.isOnTrial = isNodeImage && agent.Trial{Image: booted.Image}.IsDue(onDisk.Image, agent.Trial{})
}

// updateEFIPartitions accepts the running image as working, so that the next boot does not fall back to
// the previous one. It also writes the image to the EFI partitions, if the machine has any. It is called
// once the agent has connected. The caller holds m.mu.
func (m *machine) updateEFIPartitions() error {
	m.isOnTrial = false
	args := agent.LocalArgs(m.cmdline)
	if m.hw.LocalBoot(m.image) == nil || slices.Equal(args, m.hw.BootArgs()) {
		return nil
	}
	m.hw.SetBootArgs(args)
	return m.save()
}

func (m *machine) disableLocalBoot() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.hw.SetBootArgs(nil)
}

// checkLocalBoot returns an error if a machine that has booted from its EFI partitions must not run as a
// node, because it has no credential or the control plane rejects the credential. An unreachable control
// plane is not an error.
func (m *machine) checkLocalBoot(ctx context.Context, start agent.Boot, cred setup.Credential) error {
	if start.Role != agent.RoleNode {
		return fmt.Errorf("refusing to boot from disk: %s", start.Reason)
	}
	c, err := client.New(cred.Addresses(), cred.APIKey, client.Trust{CA: []byte(cred.CA)})
	if err != nil {
		return err
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	if _, err := c.Heartbeat(ctx, api.Heartbeat{}); erasejob.IsRejected(err) {
		return fmt.Errorf("refusing to boot from disk: the control plane rejects this node: %w", err)
	}
	return nil
}
