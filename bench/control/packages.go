//go:build linux

package main

import (
	"context"
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/bench/measure"
)

const packagesPerHost = 600 // typical of a Debian server with a few services

// sampleSoftware returns a host's software report. Each n gives a different list of packages. In every
// list, one package in 30 has a pending security update, and openssl is among those packages.
func sampleSoftware(n int, refreshed time.Time) api.Software {
	s := api.Software{SoftwareSummary: api.SoftwareSummary{
		OS: "debian", OSVersion: "13", Arch: "amd64", Kernel: "6.12.48+deb13-amd64",
		Manager: "apt", UpdatesChecked: true, SecuritySource: true, RefreshedAt: refreshed,
	}}
	for i := range packagesPerHost {
		p := api.InstalledPackage{
			Name: fmt.Sprintf("libsample%03d", i), Arch: "amd64", Version: fmt.Sprintf("1.%d-%d+deb13u1", i, n),
		}
		if i == packagesPerHost-1 {
			p.Name, p.Version = "openssl", "3.5.1-1"
		}
		s.Packages = append(s.Packages, p)
		if i%30 == 29 {
			s.Updates = append(s.Updates, api.PackageUpdate{
				Name: p.Name, Arch: p.Arch, Installed: p.Version, Version: p.Version + "+1", Security: true,
			})
		}
	}
	s.Summarize()
	return s
}

// measurePackages prints how many uploads the hosts make when their packages have not changed. It also
// compares the time of a package query that matches every node with the time to list all machines.
// numLists is the number of distinct package lists in the fleet.
func measurePackages(ctx context.Context, s settings, numLists int) error {
	if err := raiseFileLimit(s.hosts); err != nil {
		return err
	}
	c, err := startCluster(ctx, s.program, s.replicas)
	if err != nil {
		return err
	}
	defer c.close()
	f := newFleet(ctx, c, s.hosts)
	defer f.close()
	fmt.Println(f.result.setup())
	var firstLists, restartLists, refreshLists int
	var listing, query time.Duration
	today := time.Now().UTC()
	if err := f.runPhases([]phase{
		{name: "enroll", do: f.enrollAll},
		{name: "report", do: func() error { return f.reportSoftware(numLists, today.Add(-24*time.Hour), &firstLists) }},
		{name: "restart", do: func() error { return f.reportSoftware(numLists, today.Add(-24*time.Hour), &restartLists) }},
		{name: "refresh", do: func() error { return f.reportSoftware(numLists, today, &refreshLists) }},
		{name: "query", do: func() (err error) {
			listing, query, err = f.timePackageQuery(s.samples)
			return err
		}},
	}); err != nil {
		return err
	}
	fmt.Printf("%d lists were uploaded; listing the machines takes %v, and the query %v\n", firstLists, listing, query)
	var goals measure.Goals
	goals.Add(f.result.Phases["restart"].Requests, 1, "Restart: requests per node")
	goals.Add(float64(restartLists+refreshLists), 0, "Restart and daily refresh: uploads of an unchanged list")
	goals.Add(ratio(query, listing), maxReadRatio, "Package query: time / that of listing the machines")
	return goals.Report(os.Stdout)
}

// hostSoftware is the software of one host. The host collects the list of its packages only when musterd
// asks for it.
type hostSoftware struct {
	sample    *api.Software // shared with other hosts
	wantsList atomic.Bool
}

func (s *hostSoftware) report() *api.Software {
	if s.wantsList.Load() {
		return s.sample
	}
	return &api.Software{SoftwareSummary: s.sample.SoftwareSummary}
}

// reportSoftware runs each host's agent until it has reported its software. numLists is the number of
// distinct package lists in the fleet, and refreshed is the time to report as RefreshedAt. It sets *lists to
// the number of hosts that had to upload their list.
func (f *fleet) reportSoftware(numLists int, refreshed time.Time, lists *int) error {
	samples := make([]api.Software, numLists)
	for n := range samples {
		samples[n] = sampleSoftware(n, refreshed)
	}
	for _, h := range f.hosts {
		h.software = &hostSoftware{sample: &samples[h.index%numLists]}
	}
	err := f.connectBriefly()
	*lists = f.countHosts(func(h *simulatedHost) bool { return h.software.wantsList.Load() })
	return err
}

// timePackageQuery returns the median time to fetch all pages of the list of machines, and the median
// time to fetch all pages of a query for outdated openssl packages.
func (f *fleet) timePackageQuery(samples int) (listing, query time.Duration, err error) {
	var listings, queries []time.Duration
	for range samples {
		start := time.Now()
		for filter := (api.MachineViewFilter{Limit: api.MaxPageSize}); ; {
			page, err := f.musterd.Admin.MachineViews(f.ctx, filter)
			if err != nil {
				return 0, 0, err
			}
			if page.Next == "" {
				break
			}
			filter.After = page.Next
		}
		listings = append(listings, time.Since(start))

		start = time.Now()
		found, err := api.All(f.ctx, f.musterd.Admin.FleetSoftware, api.SoftwareFilter{Package: "openssl", Below: "3.5.1-1+deb13u1"})
		if err != nil {
			return 0, 0, err
		}
		queries = append(queries, time.Since(start))
		found = slices.DeleteFunc(found, func(n api.NodeSoftware) bool { return len(n.Packages) != 1 })
		if len(found) != len(f.hosts) {
			return 0, 0, fmt.Errorf("the query found the package on %d of %d nodes", len(found), len(f.hosts))
		}
	}
	slices.Sort(listings)
	slices.Sort(queries)
	return listings[samples/2], queries[samples/2], nil
}
