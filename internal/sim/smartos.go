package sim

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/setup"
)

// SmartOSSysinfo returns the system description that an unmodified SmartOS sends when it boots. It
// has no public key, and nothing about the disks but their size.
func (m *Machine) SmartOSSysinfo() (json.RawMessage, error) {
	disks := map[string]any{}
	for i, d := range m.Disks {
		disks[smartOSDiskName(i)] = map[string]int64{"Size in GB": d.Size / 1e9}
	}
	return json.Marshal(map[string]any{
		"System Type": "SunOS", "UUID": m.EffectiveUUID(), "Manufacturer": m.Manufacturer, "Product": m.Product, "Serial Number": m.Serial,
		"MiB of Memory": strconv.FormatInt(m.MemoryMiB, 10), "CPU Total Cores": m.LogicalCPUs(), "Disks": disks,
		"Network Interfaces": map[string]any{"igb0": map[string]any{"MAC Address": m.MACs[0], "NIC Names": []string{"admin"}}},
	})
}

func smartOSDiskName(i int) string { return fmt.Sprintf("c1t%dd0", i) }

// SmartOSSurvey returns the disks as setup.SmartOSSurveyScript would report them: with illumos device
// names, and without WWNs.
func (m *Machine) SmartOSSurvey() ([]api.Disk, error) {
	disks, err := m.Survey()
	for i, d := range disks {
		// The survey omits removed disks, but the others keep the names of their bays.
		bay := slices.IndexFunc(m.Disks, func(installed api.Disk) bool { return installed.Path == d.Path })
		disks[i].Path, disks[i].WWN = "/dev/dsk/"+smartOSDiskName(bay), ""
	}
	return disks, err
}

// SmartOSSetup does what setup.SmartOSScript would do with the given environment, and returns the
// sentinel, the line that the script prints on success. The script itself is tested in package setup.
func (m *Machine) SmartOSSetup(env map[string]string) (sentinel string, err error) {
	h := m.Driver()
	var credential setup.Credential
	seconds, err := strconv.ParseInt(env[setup.EnvTime], 10, 64)
	if err := errors.Join(err, json.Unmarshal([]byte(env[setup.EnvCredential]), &credential)); err != nil {
		return "", fmt.Errorf("reading the setup parameters: %w", err)
	}
	if err := h.SetClock(time.Unix(seconds, 0)); err != nil {
		return "", fmt.Errorf("setting the clock: %w", err)
	}
	plan, err := m.smartOSPlan(env)
	if err != nil {
		return "", err
	}
	pools, err := h.Pools()
	if err != nil {
		return "", err
	}
	for _, p := range pools {
		if p.Name == api.PoolName && (p.Stamp != plan.ServerUUID || p.GUID != env[setup.EnvRebuild]) {
			return "", fmt.Errorf("found pool '%s' (guid %s), and the approval does not allow replacing it", p.Name, p.GUID)
		}
	}
	if err := h.DryRun(plan); err != nil {
		return "", err
	}
	m.Pools = slices.DeleteFunc(m.Pools, func(p Pool) bool { return p.GUID == env[setup.EnvRebuild] })
	store := func(api.SetupPlan) error { return h.WriteCredential(credential) }
	for _, step := range []func(api.SetupPlan) error{h.Wipe, h.Create, h.Stamp, store, h.Export} {
		if err := step(plan); err != nil {
			return "", err
		}
	}
	return env[setup.EnvSentinel], nil
}

// smartOSPlan returns the setup plan that the script's environment describes. It returns an error if
// a disk of the plan is missing or differs from the approved disk.
func (m *Machine) smartOSPlan(env map[string]string) (api.SetupPlan, error) {
	plan := api.SetupPlan{ServerUUID: env[setup.EnvServerUUID], Pool: api.ZFS, Rebuild: env[setup.EnvRebuild] != ""}
	found, err := m.SmartOSSurvey()
	if err != nil {
		return plan, err
	}
	approved := strings.Split(env[setup.EnvDisks], "\n")
	// The words are the arguments of "zpool create": vdev types such as mirror, and disks such as c1t0d0.
	for word := range strings.FieldsSeq(env[setup.EnvVDevs]) {
		if !strings.HasSuffix(word, "d0") {
			plan.VDevs = append(plan.VDevs, api.VDev{Type: word})
			continue
		}
		i := slices.IndexFunc(found, func(d api.Disk) bool { return d.Path == "/dev/dsk/"+word })
		if i < 0 || !slices.Contains(approved, setup.SmartOSRecord(found[i])) {
			return plan, fmt.Errorf("disk %s differs from the approved plan", word)
		}
		if len(plan.VDevs) == 0 {
			plan.VDevs = []api.VDev{{}}
		}
		last := &plan.VDevs[len(plan.VDevs)-1]
		for bay, d := range m.Disks {
			if smartOSDiskName(bay) == word {
				last.Disks = append(last.Disks, d)
			}
		}
	}
	return plan, nil
}
