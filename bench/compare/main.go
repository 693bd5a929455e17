//go:build linux

// Compare benchmarks the report that finds machines whose parts or BIOS settings differ from those
// of other machines of the same model. It enrolls simulated nodes of one model, each with
// about 400 BIOS settings, in a control plane on SQLite. Of every hundred nodes, one lacks a DIMM
// and one has a different BIOS setting. The benchmark measures the CPU time from reading the
// database to the finished report, including garbage collection.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"time"

	"muster.internal/api"
	"muster.internal/bench/measure"
	"muster.internal/internal/control"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/sim"
	"muster.internal/internal/sys/ctxtime"
)

// goal limits the CPU time per machine in the large fleet, as a multiple of the CPU time per machine
// in the small fleet.
const goal = 1.5

func main() {
	machines := flag.Int("machines", 10_000, "size of the large fleet, a multiple of 1000; the small one has a tenth")
	rounds := flag.Int("rounds", 5, "number of rounds per size")
	flag.Parse()
	if err := run(context.Background(), *machines, *rounds); err != nil {
		fmt.Fprintln(os.Stderr, "compare:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, machines, rounds int) error {
	isValidSize := machines >= 1000 && machines <= 60_000 && machines%1000 == 0
	if !isValidSize || rounds < 1 {
		return errors.New("-machines must be a multiple of 1000 up to 60000, and -rounds at least 1")
	}
	dir, err := os.MkdirTemp("", "muster-bench-compare")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	s, err := store.Open(ctx, store.Options{URL: filepath.Join(dir, "muster.db"), MasterKey: make([]byte, 32)},
		selfhost.Guard{})
	if err != nil {
		return err
	}
	defer s.Close()

	fmt.Printf("median CPU time of %d rounds\nmachines  first us/machine  later us/machine  settings bytes/machine\n",
		rounds)
	var results []result
	writer, enrolled := control.NewFeatures(s, control.Config{}), 0
	for _, size := range []int{machines / 10, machines} {
		for ; enrolled < size; enrolled++ {
			if err := enroll(ctx, writer, enrolled+1); err != nil {
				return err
			}
		}
		r, err := measureFleet(ctx, s, size, rounds)
		if err != nil {
			return err
		}
		results = append(results, r)
		fmt.Printf("%8d  %16.1f  %16.1f  %22d\n", size, r.first*1e6, r.later*1e6, r.stored)
	}
	var goals measure.Goals
	goals.Add(results[1].first/results[0].first, goal, "Comparing %d machines: CPU per machine / that of %d", machines, machines/10)
	goals.Add(results[1].later/results[0].later, goal, "The same, repeated")
	return goals.Judge(os.Stdout)
}

// enroll enrolls simulated machine number n. Two in every hundred machines differ from the rest.
func enroll(ctx context.Context, f *control.Features, n int) error {
	m := sim.Hardware(n)
	m.Hostname, m.Disks = m.Name, nil
	m.AddDisks(2, 960e9, true)
	m.Equip(2)
	switch n % 100 {
	case 7:
		m.RemoveDIMM("A7")
	case 57:
		m.Parts.Settings["LogicalProc"] = "Disabled"
	}
	if err := m.PowerOn(); err != nil {
		return err
	}
	admin := api.Caller{Operator: "admin", Role: api.Admin}
	token, secret, err := f.Registration.CreateEnrollmentToken(ctx, f.Core.Now(), admin, api.IssueEnrollmentTokenRequest{})
	if err != nil {
		return err
	}
	_, _, err = nodeclient.Enrollment{
		Token: enrolltoken.Token{ID: token.ID, Secret: secret}, API: directEnrollment{features: f},
		Machine: api.EnrollRequest{ServerUUID: m.UUID, Hostname: m.Hostname, Sysinfo: m.Sysinfo(api.Build)},
		Sleep:   ctxtime.Sleep, Log: func(text string) { fmt.Println(text) },
	}.Redeem(ctx)
	return err
}

// A directEnrollment passes enrollments to a control plane in this process. It supports no other call.
type directEnrollment struct {
	api.AgentService
	features *control.Features
}

func (d directEnrollment) Enroll(ctx context.Context, r api.EnrollRequest) (api.EnrollReply, error) {
	return d.features.Registration.RedeemToken(ctx, d.features.Core.Now(), api.Caller{Source: "192.0.2.1"}, r)
}

// A result holds the costs per machine for one size of fleet.
type result struct {
	first  float64 // CPU seconds of a replica's first comparison, which decodes every inventory
	later  float64 // CPU seconds of a later comparison on the same replica
	stored int64   // bytes of BIOS settings in the database
}

// measureFleet times the hardware comparison of all machines in s, and returns the median costs of
// all rounds. The argument size is the number of machines in s.
func measureFleet(ctx context.Context, s *store.Store, size, rounds int) (r result, err error) {
	// The CPU clock is too coarse to time a single comparison of a small fleet, so each sample
	// repeats the comparison until it covers about 10,000 machines.
	repeats := max(1, 10_000/size)
	var first, later []float64
	for range rounds {
		now := time.Now()
		var f *control.Features
		// The first sample uses a new replica, with empty caches, for each comparison. The later
		// sample reuses the last of those replicas.
		for _, samples := range []*[]float64{&first, &later} {
			usesNewReplica := samples == &first
			runtime.GC()
			before := measure.CPU(os.Getpid())
			for range repeats {
				now = now.Add(time.Minute) // makes the cached result of the previous comparison too old to use
				if usesNewReplica {
					f = control.NewFeatures(s, control.Config{Now: func() time.Time { return now }})
				}
				models, err := f.Hardware.CompareModels(ctx)
				if err != nil {
					return r, err
				}
				if len(models) != 1 || models[0].Nodes != size || models[0].Differing != size/50 {
					return r, fmt.Errorf("the comparison of %d machines is wrong: %.500s", size, fmt.Sprint(models))
				}
			}
			*samples = append(*samples, (measure.CPU(os.Getpid())-before).Seconds()/float64(repeats*size))
		}
	}
	err = s.ReadPool().QueryRowContext(ctx,
		`SELECT (SELECT sum(length(own)) FROM machine_settings)
 + (SELECT sum(length(document)) FROM setting_sets)`).Scan(&r.stored)
	return result{measure.Median(first), measure.Median(later), r.stored / int64(size)}, err
}
