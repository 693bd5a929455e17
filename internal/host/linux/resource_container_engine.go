package linux

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"time"
)

const (
	engineTimeout = 2 * time.Minute
	pullTimeout   = 30 * time.Minute
	// stopGrace is the number of seconds that a container has to exit before it is
	// killed.
	stopGrace = "10"
)

// An engine is a client for the HTTP API of a container runtime
// (docs.docker.com/engine/api, 1.41). Podman implements the subset used here. Paths
// have no version prefix, because each release drops old versions.
type engine struct {
	socket string
	client *http.Client
}

// engineSockets lists the runtimes' sockets in order of preference.
var engineSockets = []string{"/run/docker.sock", "/run/podman/podman.sock"}

// findEngine returns the runtime that is listening on this machine, preferring Docker.
func findEngine(sockets []string) (*engine, error) {
	for _, socket := range sockets {
		if st, err := os.Stat(socket); err == nil && st.Mode()&os.ModeSocket != 0 {
			return newEngine(socket), nil
		}
	}
	for _, program := range []string{"dockerd", "podman"} {
		if _, err := exec.LookPath(program); err == nil {
			return nil, fmt.Errorf("%s is installed but not listening at %s; declare its service (docker.service or podman.socket) before its containers", program, strings.Join(sockets, " or "))
		}
	}
	return nil, errNoRuntime
}

var errNoRuntime = errors.New("this machine has no container runtime; declare a package (docker.io, or podman) and its service (docker.service, or podman.socket) before its containers")

func newEngine(socket string) *engine {
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", socket)
	}
	return &engine{socket, &http.Client{Transport: &http.Transport{DialContext: dial, MaxIdleConns: 1, IdleConnTimeout: 10 * time.Second}}}
}

// An engineError is an error response from the runtime.
type engineError struct {
	status  int
	message string
}

func (e *engineError) Error() string { return e.message }

func hasStatus(err error, status int) bool {
	var e *engineError
	return errors.As(err, &e) && e.status == status
}

// call sends a request to the runtime and decodes the response into answer, unless that
// is nil.
func (e *engine) call(method, path string, query url.Values, body, answer any) error {
	return e.callContext(context.Background(), method, path, query, body, answer)
}

func (e *engine) callContext(ctx context.Context, method, path string, query url.Values, body, answer any) error {
	ctx, cancel := context.WithTimeout(ctx, engineTimeout)
	defer cancel()
	res, err := e.send(ctx, method, path, query, body)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if answer == nil {
		return nil
	}
	return json.NewDecoder(io.LimitReader(res.Body, 16<<20)).Decode(answer)
}

func (e *engine) send(ctx context.Context, method, path string, query url.Values, body any) (*http.Response, error) {
	var content io.Reader
	if body != nil {
		b, err := json.Marshal(body)
		if err != nil {
			return nil, err
		}
		content = bytes.NewReader(b)
	}
	u := url.URL{Scheme: "http", Host: "engine", Path: path, RawQuery: query.Encode()}
	req, err := http.NewRequestWithContext(ctx, method, u.String(), content)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	res, err := e.client.Do(req)
	if err != nil {
		return nil, fmt.Errorf("cannot reach the container runtime at %s: %w", e.socket, errors.Unwrap(err))
	}
	if res.StatusCode < 400 {
		return res, nil
	}
	defer res.Body.Close()
	b, _ := io.ReadAll(io.LimitReader(res.Body, 64<<10))
	var response struct{ Message string }
	if json.Unmarshal(b, &response) != nil || response.Message == "" {
		response.Message = strings.TrimSpace(string(b))
	}
	return nil, &engineError{res.StatusCode, response.Message}
}

// inspect returns the container with this name, or nil. It ignores the runtime's
// matches on ID prefixes.
func (e *engine) inspect(name string) (*containerInfo, error) {
	return e.inspectContext(context.Background(), name)
}

func (e *engine) inspectContext(ctx context.Context, name string) (*containerInfo, error) {
	i := &containerInfo{}
	err := e.callContext(ctx, "GET", "/containers/"+name+"/json", nil, nil, i)
	if hasStatus(err, http.StatusNotFound) || err == nil && strings.TrimPrefix(i.Name, "/") != name {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("cannot inspect container %s: %w", name, err)
	}
	return i, nil
}

// imageConfig holds the defaults that an image gives its containers.
type imageConfig struct{ Cmd, Env []string }

// inspectImage returns an image's configuration and whether the image exists.
func (e *engine) inspectImage(name string) (c imageConfig, exists bool, err error) {
	var answer struct{ Config imageConfig }
	err = e.call("GET", "/images/"+name+"/json", nil, nil, &answer)
	if hasStatus(err, http.StatusNotFound) {
		return c, false, nil
	}
	return answer.Config, err == nil, err
}

// pull downloads an image. The runtime streams progress, and reports failures within
// that stream.
func (e *engine) pull(image string) error {
	ctx, cancel := context.WithTimeout(context.Background(), pullTimeout)
	defer cancel()
	from, tag := splitImage(image)
	res, err := e.send(ctx, "POST", "/images/create", url.Values{"fromImage": {from}, "tag": {tag}}, nil)
	if err != nil {
		return fmt.Errorf("cannot pull image %s: %w", image, err)
	}
	defer res.Body.Close()
	for in := json.NewDecoder(res.Body); ; {
		var line struct{ Error string }
		err := in.Decode(&line)
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return fmt.Errorf("the download of image %s was interrupted: %w", image, err)
		case line.Error != "":
			return fmt.Errorf("cannot pull image %s: %s", image, line.Error)
		}
	}
}

// splitImage splits an image reference into name and tag or digest. The tag defaults to
// "latest", because a pull without one fetches every tag.
func splitImage(image string) (name, tag string) {
	if name, digest, ok := strings.Cut(image, "@"); ok {
		return name, digest
	}
	if i := strings.LastIndexByte(image, ':'); i > strings.LastIndexByte(image, '/') {
		return image[:i], image[i+1:]
	}
	return image, "latest"
}
