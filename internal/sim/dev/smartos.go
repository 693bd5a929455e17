package dev

import (
	"context"
	"encoding/json"
	"errors"
	"net"
	"net/netip"
	"slices"
	"strings"

	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sim"

	"muster.internal/api"
)

// smartOSImage names the image that turns a simulated machine into a stock SmartOS machine.
const smartOSImage = "simulated-smartos"

// runSmartOS runs a stock SmartOS platform until it reboots. SmartOS has no muster-host, so even after
// its setup, the machine only connects to the booter and runs the scripts that the booter sends.
func (m *machine) runSmartOS(ctx context.Context, loaded sim.Boot) error {
	// The last kernel argument holds the boot properties, as NAME=VALUE pairs separated by commas.
	properties := map[string]string{}
	for p := range strings.SplitSeq(loaded.Args[len(loaded.Args)-1], ",") {
		name, value, _ := strings.Cut(p, "=")
		properties[name] = value
	}
	type vnic struct{ IP netip.Addr }
	var networking struct{ VNICs []vnic }
	bus := strings.Split(properties["rabbitmq"], ":") // USER:PASSWORD:HOST:PORT
	if json.Unmarshal(loaded.Modules["networking.json"], &networking) != nil || len(networking.VNICs) == 0 || len(bus) != 4 {
		return errors.New("SmartOS got no network configuration or no boot bus")
	}
	m.mu.Lock()
	m.hw.AssignUUID(properties["override_uuid"])
	hasCredential := slices.ContainsFunc(m.hw.Pools, func(p sim.Pool) bool { return p.Credential != nil })
	m.mu.Unlock()
	if hasCredential && properties["noimport"] == "" {
		m.emitf(StageNode, "SmartOS booted from its pool, and has no muster-host")
	} else {
		m.emitf(StageEnroll, "SmartOS is announcing to the booter")
	}
	args := agent.Args{
		Address: netip.PrefixFrom(networking.VNICs[0].IP, 32),
		BusUser: bus[0], BusPassword: bus[1], BusAddr: net.JoinHostPort(bus[2], bus[3]),
	}
	return m.serveBootBus(ctx, args, m.hw.SmartOSSysinfo, m.executeSmartOSScript)
}

// executeSmartOSScript runs a disk survey or setup script that a SmartOS machine has received over
// the boot bus. Unlike muster-host, SmartOS reports no progress.
func (m *machine) executeSmartOSScript(msg busclient.Message, _ func(setup.Progress)) busclient.Reply {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch msg.Script {
	case setup.SmartOSSurveyScript:
		return m.surveyReply(m.hw.SmartOSSurvey())
	case setup.SmartOSScript:
		sentinel, err := m.hw.SmartOSSetup(msg.Env)
		if err != nil {
			return m.setupReply(agent.Failed(err))
		}
		return m.setupReply(agent.Result{Line: sentinel, Exit: setup.ExitReboot, OK: true})
	}
	return busclient.Reply{ExitStatus: 127, Stderr: "/bin/muster-host: not found\n"}
}

func addSmartOSImage(ctx context.Context, f api.Fleet) error {
	i := api.Image{Name: smartOSImage, Kind: api.SmartOSImage, Variants: []api.ImageVariant{{Arch: "amd64"}}}
	_, err := uploadImage(ctx, f, i, "unix", "boot_archive")
	return err
}
