package host

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/inventory"
)

func profileCommand(_ context.Context, e *env) error {
	if err := e.parseFlags("profile", nil); err != nil {
		return err
	}
	p := e.machine.Profile()
	return e.print(p, func(w io.Writer) {
		for _, l := range [][2]string{{"architecture", p.Arch}, {"system", p.OS + " " + p.OSVersion}, {"kernel", p.Kernel}, {"firmware", p.Firmware},
			{"services", p.ServiceManager}, {"packages", p.PackageManager}, {"containers", p.ContainerRuntime}, {"ZFS", p.Pools},
			{"graphical", fmt.Sprint(p.Graphical)}, {"virtualised", fmt.Sprint(p.Virtualised)}} {
			if l[1] == "" {
				l[1] = "none"
			}
			fmt.Fprintf(w, "%-13s %s\n", l[0], l[1])
		}
	})
}

// collectFacts returns this machine's facts, including its disks.
func collectFacts(e *env) (inventory.Facts, error) {
	f, err := e.machine.Facts()
	if err != nil {
		return f, err
	}
	f.Version = api.Build
	f.Disks, err = e.machine.Disks()
	return f, err
}

func inventoryCommand(_ context.Context, e *env) error {
	if err := e.parseFlags("inventory", nil); err != nil {
		return err
	}
	f, err := collectFacts(e)
	if err != nil {
		return err
	}
	info, err := e.machine.Describe(f)
	if err != nil {
		return err
	}
	return e.print(info, func(w io.Writer) {
		output := func(text string) string { return cmp.Or(strings.TrimSpace(text), "unknown") }
		fmt.Fprintf(w, "UUID     %s\nmachine  %s\nserial   %s\nmemory   %d MiB\nCPUs     %d\nfirmware %s\n",
			output(f.UUID), output(f.Manufacturer+" "+f.Product), output(f.Serial), f.MemoryMiB, f.CPUs, output(f.Firmware))
		for _, m := range f.MACs {
			fmt.Fprintf(w, "NIC      %s\n", m)
		}
		printDisks(w, f.Disks)
	})
}

func surveyCommand(_ context.Context, e *env) error {
	if err := e.parseFlags("survey", nil); err != nil {
		return err
	}
	if _, err := e.machine.Facts(); err != nil {
		return err
	}
	disks, err := e.machine.Survey()
	if err != nil {
		return err
	}
	return e.print(disks, func(w io.Writer) { printDisks(w, disks) })
}

func printDisks(w io.Writer, disks []api.Disk) {
	for _, d := range disklayout.Identify(disks) {
		fmt.Fprintf(w, "disk     %s  %s  %s\n", strings.Join(d.AllPaths(), ","), display.Size(d.Size), d.Describe())
		if d.Problem != "" {
			fmt.Fprintf(w, "           %s\n", d.Problem)
		}
		if d.Warning != "" {
			fmt.Fprintf(w, "           warning: %s\n", d.Warning)
		}
		if d.Failing != "" {
			fmt.Fprintf(w, "           failing: %s\n", d.Failing)
		}
		for _, c := range d.Contents {
			stamp := ""
			if c.Stamp != "" {
				stamp = " of machine " + c.Stamp
			}
			fmt.Fprintf(w, "           %s%s\n", disklayout.DescribeContent(c), stamp)
		}
	}
}
