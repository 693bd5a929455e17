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

// netbootDownFile keeps the booter's answers from the machines' firmware while it exists.
const netbootDownFile = "netboot-down"

// load runs the firmware. A request that merely times out does not lead to the disks, because
// simulated timeouts are short enough for a busy computer to miss them.
func (m *machine) load(ctx context.Context, f *sim.Firmware) (sim.Boot, error) {
	m.mu.Lock()
	onDisk, fallBack := m.hw.BootArgs(), m.isOnTrial
	m.isOnTrial = false
	m.mu.Unlock()
	_, err := os.Stat(m.netbootDown)
	switch isDown := err == nil; {
	case onDisk != nil && (isDown || fallBack):
		args, err := agent.ParseArgs(strings.Join(onDisk, " "))
		m.emitf(StageFirmware, "muster: booting %s from disk", api.ParseImageRef(args.Image).Name)
		return sim.Boot{Args: onDisk}, err
	case isDown:
		return sim.Boot{}, sim.ErrNoOffer
	}
	defer m.wire.http.CloseIdleConnections()
	return f.Run(ctx, m.wire)
}

// beginTrial makes the next boot fall back if this is the first boot of a new image.
func (m *machine) beginTrial(words []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.cmdline = strings.Join(words, " ")
	args, _ := agent.ParseArgs(m.cmdline) // other kinds of boot have no image
	good, _ := agent.ParseArgs(strings.Join(m.hw.BootArgs(), " "))
	m.isOnTrial = args.Mode == string(agent.RoleNode) && args.Image != "" && agent.Trial{Image: args.Image}.IsDue(good.Image, agent.Trial{})
}

// updateEFIPartitions writes the running image, with which the agent has linked, to the EFI partitions.
// The caller holds m.mu.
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

// checkLocalBoot returns an error if a machine that has booted from its disks must not go on.
func (m *machine) checkLocalBoot(ctx context.Context, start agent.Boot, cred setup.Credential) error {
	if start.Role != agent.RoleNode {
		return fmt.Errorf("refusing to boot from disk: %s", start.Reason)
	}
	c, err := client.New(cred.URL, cred.APIKey, client.Trust{CA: []byte(cred.CA)})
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
