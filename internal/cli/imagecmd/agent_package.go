package imagecmd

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
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/proto/textfile"
)

func agentCmd(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("agent", "Manage the agent's own packages",
		`The control plane hosts packages of muster-host, so that an upgrade of the agents needs
no package repository. A node downloads one when its declaration names that version of
the package muster-host, and installs it after verifying its signature and digest.`,
		packageAdd(a), packageLs(a), packageRm(a))
}

func packageAdd(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "add PATH...",
		Short: "Upload packages of the agent",
		Long: `Upload the deb, rpm and Arch packages and the tarball of muster-host that "make package"
builds. Each PATH is such a file, or a directory whose other files are ignored. A file
must match the SHA256SUMS beside it, if that lists it.

This takes an admin, because nodes run the packages as root. No node changes until a
module or a declaration names the version.`,
		Example: `  muster image agent add dist
  muster image agent add dist/muster-host_1.2.0_amd64.deb`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			files, err := findPackageFiles(a, args)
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
				if err := uploadBlob(c.Context(), a, f, file.Name, file.Digest, file.Size, open); err != nil {
					return err
				}
				p, err := f.AddPackage(c.Context(), file.PackageFile)
				if err != nil {
					return err
				}
				added = append(added, p)
			}
			return a.PrintResult(added, func(w io.Writer) {
				for _, p := range added {
					fmt.Fprintf(w, "%s added\n", display.Clean(p.PackageRef.String()))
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

// findPackageFiles returns the packages in the files and directories that args name. It validates all of
// them before the first upload, so that one bad file leaves the control plane unchanged.
func findPackageFiles(a *cmdutil.App, args []string) (files []localPackage, err error) {
	for _, arg := range args {
		paths, err := listPackagePaths(a.Abs(arg))
		if err != nil {
			return nil, err
		}
		if len(paths) == 0 {
			return nil, cmdutil.Usagef("%s is not a package of muster-host and contains none; "+
				"give the files that make package builds, under their original names", arg)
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

// checkPackageConflicts returns an error if a file has the same version, architecture and format as an
// existing package or as another of the files, but different content. The control plane would refuse
// such a file too, but only after the earlier files had been added.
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
			return cmdutil.Usagef("%s and %s are different files for %s; give only one", other.path, file.path, ref)
		}
		given[ref] = file
	}
	return nil
}

// packageMagic maps each package format to the magic number at the start of its files.
var packageMagic = map[api.PackageFormat]string{
	api.DebPackage:     "!<arch>\n",
	api.ServerPackage:  "!<arch>\n",
	api.RPMPackage:     "\xed\xab\xee\xdb",
	api.PacmanPackage:  "\x28\xb5\x2f\xfd", // zstd
	api.TarballPackage: "\x1f\x8b",         // gzip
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
		// Few sites need the server's package, so it is added only if the user names its file.
		if ref, ok := api.ParsePackageName(e.Name()); ok && ref.Format != api.ServerPackage {
			paths = append(paths, filepath.Join(path, e.Name()))
		}
	}
	return paths, err
}

// readPackageFile returns the name, size and digest of the package at path. It checks the file's magic
// number and size, and its hash if a SHA256SUMS file beside it lists one.
func readPackageFile(path string) (api.PackageFile, error) {
	file := api.PackageFile{Name: filepath.Base(path)}
	r, err := os.Open(path)
	if err != nil {
		return file, err
	}
	defer r.Close()
	ref, _ := api.ParsePackageName(file.Name)
	magic := packageMagic[ref.Format]
	content := bufio.NewReader(io.LimitReader(r, api.MaxPackageSize+1))
	start, err := content.Peek(len(magic))
	if err != nil && err != io.EOF {
		return file, err
	}
	if string(start) != magic {
		return file, fmt.Errorf("it is empty or not in the format %s; build or copy it again", ref.Format)
	}

	sum := sha256.New()
	if file.Size, err = io.Copy(sum, content); err != nil {
		return file, err
	}
	if file.Size > api.MaxPackageSize {
		return file, fmt.Errorf("it is larger than %s; build or copy it again", display.Size(api.MaxPackageSize))
	}
	file.Digest = fmt.Sprintf("sha256:%x", sum.Sum(nil))

	sums, err := textfile.From(os.ReadFile(filepath.Join(filepath.Dir(path), "SHA256SUMS")))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return file, err
	}
	for line := range strings.Lines(string(sums)) {
		fields := strings.Fields(line)
		if len(fields) != 2 {
			continue
		}
		digest := "sha256:" + fields[0]
		name := strings.TrimPrefix(fields[1], "*") // sha256sum marks binary mode with an asterisk
		if name == file.Name && !strings.EqualFold(digest, file.Digest) {
			return file, errors.New("it does not match SHA256SUMS; build or copy it again")
		}
	}
	return file, nil
}

func packageLs(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List the agent's packages",
		Example: `  muster image agent ls`,
		RunE: cmdutil.List[api.AgentPackage]{
			Fetch: func(f cmdutil.Fleet, ctx context.Context) ([]api.AgentPackage, error) {
				return api.All(ctx, f.Packages, api.PackageFilter{})
			},
			Columns: []string{"VERSION", "ARCH", "FORMAT", "SIZE", "DIGEST", "ADDED", "BY"},
			Wide:    []string{"FILE", "FULL DIGEST"},
			Row: func(p api.AgentPackage) []any {
				return []any{p.Version, p.Arch, p.Format, display.Size(p.Size), display.ShortDigest(p.Digest), p.AddedAt, p.AddedBy, p.Name, p.Digest}
			},
			Empty: "no packages found; run make package, then muster image agent add dist",
		}.Run(a),
	}
}

func packageRm(a *cmdutil.App) *cobra.Command {
	c := &cobra.Command{
		Use:   "rm VERSION",
		Short: "Remove the packages of one version",
		Long: `Remove every package of one version of the agent. Nodes that have installed it keep it.
A version cannot be removed while a module, a placement or a node's own declaration
names it, or an unfinished rollout could return to it.`,
		Example:     `  muster image agent rm 1.1.0`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			remove := func(ctx context.Context) error { return f.RemovePackages(ctx, args[0]) }
			return a.Remove(c, "remove the packages of muster-host "+args[0], remove,
				map[string]string{"version": args[0], "removed": "true"}, "packages of muster-host %s removed", args[0])
		}),
	}
	return a.Complete(c, completePackageVersions, "VERSION")
}

func completePackageVersions(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	all, err := api.All(ctx, f.Packages, api.PackageFilter{})
	return cmdutil.Candidates(all, func(p api.AgentPackage) (string, string) { return p.Version, "" }), err
}
