package cli

import (
	"bufio"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/proto/textfile"
)

func (a *app) packageCmd() *cobra.Command {
	return groupCmd("package", "Manage the agent's own packages",
		`The control plane hosts packages of muster-host, so that an upgrade of the agents needs
no package repository. A node downloads one when its declaration names that version of
the package muster-host, and installs it after verifying its signature and digest.`,
		a.packageAdd(), a.packageLs(), a.packageRm())
}

func (a *app) packageAdd() *cobra.Command {
	return &cobra.Command{
		Use:   "add PATH...",
		Short: "Upload packages of the agent",
		Long: `Upload the deb, rpm and Arch packages and the tarball of muster-host that "make package"
builds. Each PATH is such a file, or a directory whose other files are ignored. A file
must match the SHA256SUMS beside it, if that lists it.

This takes an admin, because nodes run the packages as root. No node changes until a
module or a declaration names the version.`,
		Example: `  muster package add dist
  muster package add dist/muster-host_1.2.0_amd64.deb`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			files, err := a.findPackageFiles(args)
			if err != nil {
				return err
			}
			existing, err := api.All(c.Context(), f.Packages, api.PackageFilter{})
			if err != nil {
				return err
			}
			if err := checkPackageConflicts(files, existing); err != nil {
				return err
			}
			var added []api.AgentPackage
			for _, file := range files {
				open := func(string) (*os.File, error) { return os.Open(file.path) }
				if err := a.uploadBlob(c.Context(), f, file.Name, file.Digest, file.Size, open); err != nil {
					return err
				}
				p, err := f.AddPackage(c.Context(), file.PackageFile)
				if err != nil {
					return err
				}
				added = append(added, p)
			}
			return a.printResult(added, func(w io.Writer) {
				for _, p := range added {
					fmt.Fprintf(w, "%s added\n", sanitize(p.PackageRef.String()))
				}
			})
		}),
	}
}

// A localPackage is a package on the operator's computer.
type localPackage struct {
	api.PackageFile
	path string
}

// findPackageFiles checks every file before any is uploaded, so that a bad one changes nothing.
func (a *app) findPackageFiles(args []string) (files []localPackage, err error) {
	for _, arg := range args {
		paths, err := listPackagePaths(a.abs(arg))
		if err != nil {
			return nil, err
		}
		if len(paths) == 0 {
			return nil, usagef("%s is not a package of muster-host and contains none; give the files that make package builds, under their original names", arg)
		}
		for _, path := range paths {
			file, err := readPackageFile(path)
			if err != nil {
				return nil, fmt.Errorf("cannot add %s: %w", filepath.Base(path), err)
			}
			files = append(files, localPackage{file, path})
		}
	}
	return files, nil
}

// checkPackageConflicts finds beforehand what would make the control plane refuse one of several files.
func checkPackageConflicts(files []localPackage, existing []api.AgentPackage) error {
	digests := map[api.PackageRef]string{}
	for _, p := range existing {
		digests[p.PackageRef] = p.Digest
	}
	given := map[api.PackageRef]localPackage{}
	for _, file := range files {
		ref, _ := api.ParsePackageName(file.Name)
		if digest, exists := digests[ref]; exists && digest != file.Digest {
			return api.PackageConflict(file.Name, ref)
		}
		if other, twice := given[ref]; twice && other.Digest != file.Digest {
			return usagef("%s and %s are different files for %s; give only one", other.path, file.path, ref)
		}
		given[ref] = file
	}
	return nil
}

// packageMagic has the bytes with which a file of each format begins.
var packageMagic = map[api.PackageFormat]string{
	api.DebPackage:     "!<arch>\n",
	api.ServerPackage:  "!<arch>\n",
	api.RPMPackage:     "\xed\xab\xee\xdb",
	api.PacmanPackage:  "\x28\xb5\x2f\xfd", // zstd
	api.TarballPackage: "\x1f\x8b",
}

// listPackagePaths returns the agent's packages at path, which is a file or a directory.
func listPackagePaths(path string) (paths []string, err error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if !info.IsDir() {
		if _, ok := api.ParsePackageName(info.Name()); !ok {
			return nil, nil
		}
		return []string{path}, nil
	}
	entries, err := os.ReadDir(path)
	for _, e := range entries {
		if ref, ok := api.ParsePackageName(e.Name()); ok && ref.Format != api.ServerPackage { // few sites need that, so it must be named
			paths = append(paths, filepath.Join(path, e.Name()))
		}
	}
	return paths, err
}

func readPackageFile(path string) (api.PackageFile, error) {
	file := api.PackageFile{Name: filepath.Base(path)}
	r, err := os.Open(path)
	if err != nil {
		return file, err
	}
	defer r.Close()
	ref, _ := api.ParsePackageName(file.Name)
	content, magic := bufio.NewReader(io.LimitReader(r, api.MaxPackageSize+1)), packageMagic[ref.Format]
	if start, err := content.Peek(len(magic)); err != nil && err != io.EOF {
		return file, err
	} else if string(start) != magic {
		return file, fmt.Errorf("it is empty or not in the format %s; build or copy it again", ref.Format)
	}
	sum := sha256.New()
	if file.Size, err = io.Copy(sum, content); err != nil {
		return file, err
	}
	if file.Size > api.MaxPackageSize {
		return file, fmt.Errorf("it is larger than %s; build or copy it again", formatSize(api.MaxPackageSize))
	}
	file.Digest = fmt.Sprintf("sha256:%x", sum.Sum(nil))
	sums, err := textfile.From(os.ReadFile(filepath.Join(filepath.Dir(path), "SHA256SUMS")))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return file, err
	}
	for line := range strings.Lines(string(sums)) {
		if f := strings.Fields(line); len(f) == 2 && strings.TrimPrefix(f[1], "*") == file.Name && !strings.EqualFold("sha256:"+f[0], file.Digest) {
			return file, errors.New("it does not match SHA256SUMS; build or copy it again")
		}
	}
	return file, nil
}

func (a *app) packageLs() *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List the agent's packages",
		Example: `  muster package ls`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			all, err := api.All(c.Context(), f.Packages, api.PackageFilter{})
			if err != nil {
				return err
			}
			return a.printResult(nonNil(all), func(w io.Writer) {
				if len(all) == 0 {
					fmt.Fprintln(a.stderr, "no packages found; run make package, then muster package add dist")
					return
				}
				rows := make([][]string, len(all))
				for n, p := range all {
					rows[n] = []string{sanitize(p.Version), sanitize(p.Arch), sanitize(string(p.Format)), formatSize(p.Size), shortDigest(p.Digest), a.relativeTime(&p.AddedAt), sanitize(p.AddedBy), sanitize(p.Name), sanitize(p.Digest)}
				}
				a.printWideTable(w, []string{"VERSION", "ARCH", "FORMAT", "SIZE", "DIGEST", "ADDED", "BY", "FILE", "FULL DIGEST"}, 2, rows)
			})
		}),
	}
}

func (a *app) packageRm() *cobra.Command {
	c := &cobra.Command{
		Use:   "rm VERSION",
		Short: "Remove the packages of one version",
		Long: `Remove every package of one version of the agent. Nodes that have installed it keep it.
A version cannot be removed while a module, a placement or a node's own declaration
names it, or an unfinished rollout could return to it.`,
		Example:     `  muster package rm 1.1.0`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			remove := func(ctx context.Context) error { return f.RemovePackages(ctx, args[0]) }
			if err := a.confirmAndRemove(c, "remove the packages of muster-host "+args[0], remove); err != nil {
				return err
			}
			return a.printResult(map[string]string{"version": args[0], "removed": "true"}, func(w io.Writer) {
				fmt.Fprintf(w, "packages of muster-host %s removed\n", sanitize(args[0]))
			})
		}),
	}
	return a.complete(c, completePackageVersions, "VERSION")
}

func completePackageVersions(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Packages, api.PackageFilter{})
	return candidates(all, func(p api.AgentPackage) (string, string) { return p.Version, "" }), err
}
