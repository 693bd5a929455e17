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
		row := func(label, value string) { fmt.Fprintf(w, "%-13s %s\n", label, cmp.Or(value, "none")) }
		row("architecture", p.Arch)
		row("system", p.OS+" "+p.OSVersion)
		row("kernel", p.Kernel)
		row("firmware", p.Firmware)
		row("services", p.ServiceManager)
		row("packages", p.PackageManager)
		row("containers", p.ContainerRuntime)
		row("ZFS", p.Pools)
		row("graphical", fmt.Sprint(p.Graphical))
		row("virtualised", fmt.Sprint(p.Virtualised))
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
		orUnknown := func(text string) string { return cmp.Or(strings.TrimSpace(text), "unknown") }
		fmt.Fprintf(w, "UUID     %s\nmachine  %s\nserial   %s\nmemory   %d MiB\nCPUs     %d\nfirmware %s\n",
			orUnknown(f.UUID), orUnknown(f.Manufacturer+" "+f.Product), orUnknown(f.Serial), f.MemoryMiB, f.CPUs, orUnknown(f.Firmware))
		for _, mac := range f.MACs {
			fmt.Fprintf(w, "NIC      %s\n", mac)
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
