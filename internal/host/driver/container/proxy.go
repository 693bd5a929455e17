package container

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"os"
	"slices"

	"github.com/distribution/reference"
	"github.com/moby/moby/api/types/registry"
	"github.com/moby/moby/client"
	"golang.org/x/sys/unix"

	"muster.internal/internal/host/proxy"
	"muster.internal/internal/host/tool"
)

// pullWithPodman pulls an image through a proxy, by running the podman command. Podman's API has no proxy
// option, and a Podman service with proxy variables in its environment would pass them on to every container.
// The argument auth is a registry login as registryAuth encodes it, or "".
func pullWithPodman(ctx context.Context, podman []string, image, auth string, via proxy.Settings) error {
	name, err := reference.ParseNormalizedNamed(image) // expand a short name, as Podman's Docker-compatible API does
	if err != nil {
		return err
	}
	command := slices.Concat(podman, []string{"pull", "--quiet"})
	if auth != "" {
		file, err := newAuthFile(reference.Domain(name), auth)
		if err != nil {
			return fmt.Errorf("cannot pass the registry login to podman: %w", err)
		}
		defer file.Close()
		command = append(command, fmt.Sprintf("--authfile=/proc/%d/fd/%d", os.Getpid(), file.Fd()))
	}
	out, err := tool.RunContext(ctx, append(command, name.String()), pullTimeout, via.Environment())
	return tool.WithOutput(err, via.Redact(out))
}

// newAuthFile returns a file in memory that has a registry login in Podman's format.
func newAuthFile(domain, auth string) (*os.File, error) {
	var login registry.AuthConfig
	text, err := base64.URLEncoding.DecodeString(auth)
	if err != nil {
		return nil, err
	}
	if err := json.Unmarshal(text, &login); err != nil {
		return nil, err
	}
	fd, err := unix.MemfdCreate("auth.json", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, err
	}
	file := os.NewFile(uintptr(fd), "auth.json")
	entry := map[string]string{
		"auth":          base64.StdEncoding.EncodeToString([]byte(login.Username + ":" + login.Password)),
		"identitytoken": login.IdentityToken,
	}
	if err := json.NewEncoder(file).Encode(map[string]any{"auths": map[string]any{domain: entry}}); err != nil {
		file.Close()
		return nil, err
	}
	return file, nil
}

// lacksProxy reports whether Docker's daemon was started without a proxy. That matters because the daemon,
// and not its client, downloads images. It returns false if the daemon cannot be asked.
func (e *engine) lacksProxy() bool {
	ctx, cancel := context.WithTimeout(context.Background(), engineTimeout)
	defer cancel()
	result, err := e.api.Info(ctx, client.InfoOptions{})
	return err == nil && result.Info.HTTPProxy+result.Info.HTTPSProxy == ""
}
