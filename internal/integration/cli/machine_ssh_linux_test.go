package cli_test

import (
	"context"
	"crypto/ed25519"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"strings"
	"testing"

	"golang.org/x/crypto/ssh"

	"muster.internal/internal/cli"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/testbed/expect"
)

// sshExitUnreachable is the exit code of ssh, and of "muster machine ssh", if a connection fails.
const sshExitUnreachable = 255

// An sshFleet has the nodes web1 to web3 with the label role=web. The real ssh reaches a server for each of
// the first two, which runs commands in the fleet's directory with $NODE set. web3 refuses connections.
type sshFleet struct {
	*clitest.Fleet
	config string // the options that make ssh use these servers
}

func startSSHFleet(t *testing.T) sshFleet {
	clitest.RequirePrograms(t, "openssh-client", "ssh")
	f := clitest.StartNodes(t, 3)
	f.Succeed("machine label web1 web2 web3 role=web")
	_, key, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	hostKey, err := ssh.NewSignerFromKey(key)
	if err != nil {
		t.Fatal(err)
	}
	endpoints, err := f.Client().NodeEndpoints(t.Context(), "")
	if err != nil {
		t.Fatal(err)
	}
	knownHosts := f.WriteFile("known_hosts", "fleet "+string(ssh.MarshalAuthorizedKey(hostKey.PublicKey())))
	config := "HostName 127.0.0.1\nHostKeyAlias fleet\nUserKnownHostsFile " + knownHosts + "\n"
	for _, e := range endpoints {
		port := 1 // nothing listens there
		if e.Hostname != "web3" {
			port = serveSSH(t, hostKey, f.Dir, e.Hostname)
		}
		config += fmt.Sprintf("Host %s\nPort %d\n", e.Address, port)
	}
	return sshFleet{f, "-F " + f.WriteFile("ssh_config", config)}
}

// serveSSH starts a server that lets anyone run commands in dir, and returns its port.
func serveSSH(t *testing.T, hostKey ssh.Signer, dir, node string) int {
	config := &ssh.ServerConfig{NoClientAuth: true}
	config.AddHostKey(hostKey)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	serve := func(conn net.Conn) {
		defer conn.Close()
		login, sessions, requests, err := ssh.NewServerConn(conn, config)
		if err != nil {
			return
		}
		go ssh.DiscardRequests(requests)
		for session := range sessions {
			cmd := exec.CommandContext(t.Context(), "sh", "-c")
			cmd.Dir, cmd.Env = dir, []string{"NODE=" + node, "USER=" + login.User(), "PATH=" + dir + ":/usr/bin:/bin"}
			runSSHSession(session, cmd)
		}
	}
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			go serve(conn)
		}
	}()
	return l.Addr().(*net.TCPAddr).Port
}

// runSSHSession runs the shell with the command that the client sends; see RFC 4254, section 6.5.
func runSSHSession(session ssh.NewChannel, shell *exec.Cmd) {
	channel, requests, err := session.Accept()
	if err != nil {
		return
	}
	defer channel.Close()
	for r := range requests {
		var payload struct{ Command string }
		isCommand := r.Type == "exec" && ssh.Unmarshal(r.Payload, &payload) == nil
		r.Reply(isCommand, nil)
		if !isCommand {
			continue
		}
		shell.Args = append(shell.Args, payload.Command)
		shell.Stdout, shell.Stderr = channel, channel.Stderr()
		shell.Run()
		channel.SendRequest("exit-status", false, ssh.Marshal(struct{ Code uint32 }{uint32(shell.ProcessState.ExitCode())}))
		return
	}
}

// machine ssh runs a command on several nodes, labels each line with its node, and exits according to the outcomes. web3 refuses
// connections. The cases with the command "touch ran" must run nothing.
func TestSSHOnManyNodes(t *testing.T) {
	t.Parallel()
	f := startSSHFleet(t)
	for _, tc := range []struct {
		name, args, command, input string
		code                       int
		want                       []string
	}{
		{name: "labels each line", args: "web1 ada@web2", command: `echo $USER; printf last`,
			want: []string{"web1: root\n", "web2: ada\n", "web2: last\n", "2 nodes: 2 succeeded"}},
		{name: "runs once for each login", args: "web1 ada@web1 web1", command: `echo $USER`,
			want: []string{"web1: root\n", "web1: ada\n", ": 2 succeeded"}},
		// This command ends only once it has started on both nodes.
		{name: "runs on several at a time", args: "web1 web2", command: `touch $NODE; until [ -e web1 -a -e web2 ]; do sleep 0.05; done`},
		{name: "a node cannot forge a label", args: "web1 web2", command: `printf '\033[2Jx\rweb9: y'`, want: []string{"web1: x·web9: y\n"}},
		{name: "a command fails", args: "web1 web2", command: `[ $NODE = web1 ] || exit 7`, code: cmdutil.ExitFailed,
			want: []string{"web2 +failed +exit code 7", "1 succeeded, 1 failed"}},
		{name: "a node is unreachable", args: "-l role=web --user ada", input: "3\n", command: "echo $USER", code: sshExitUnreachable,
			want: []string{"web1: ada", "web3 +unreachable +.*Connection refused"}},
		{name: "a selector is not confirmed", args: "-l role=web", command: "touch ran", code: cmdutil.ExitFailed, want: []string{"not confirmed"}},
		{name: "a name is unknown", args: "web1 web9", command: "touch ran", code: cmdutil.ExitNotFound},
		{name: "dry run", args: "-l role=web --dry-run", command: "touch ran", want: []string{"web3 +root +127", "dry run"}},
	} {
		t.Log(tc.name)
		f.Expect(tc.code, tc.input, fmt.Sprintf(`machine ssh %s -- %s "%s"`, tc.args, f.config, tc.command), tc.want...)
	}
	if _, err := os.Stat(f.Dir + "/ran"); err == nil {
		t.Error("a command ran although it was refused or a dry run")
	}

	// Several nodes need a command, and a node with an unknown host key counts as unreachable.
	f.Expect(cmdutil.ExitUsage, "", "machine ssh web1 web2 -- "+f.config, "need a command")
	f.Expect(sshExitUnreachable, "", "machine ssh web1 web2 -- -o HostKeyAlias=unknown "+f.config+" true",
		"web1 +unreachable +Host key verification failed")
}

func TestSSHResultsAsJSON(t *testing.T) {
	t.Parallel()
	f := startSSHFleet(t)
	out := f.Expect(sshExitUnreachable, "", `machine ssh -l role=web --yes -o json -- `+f.config+` "echo out; echo err >&2; [ $NODE = web1 ]"`)
	type result struct {
		Name, Outcome, Stdout string
		ExitCode              *int `json:"exit_code"`
	}
	var got []result
	if err := json.Unmarshal([]byte(out), &got); err != nil {
		t.Fatalf("decoding the results: %v\n%s", err, out)
	}
	expect.Equal(t, "the results", got, []result{
		{Name: "web1", Outcome: "succeeded", Stdout: "out\n", ExitCode: new(0)},
		{Name: "web2", Outcome: "failed", Stdout: "out\n", ExitCode: new(1)},
		{Name: "web3", Outcome: "unreachable"},
	})
}

func TestSSHLeavesOutRemovedMachines(t *testing.T) {
	t.Parallel()
	f := startSSHFleet(t)
	f.Succeed("machine remove web3 --yes" + clitest.Wait)
	f.Succeed("machine expunge web2 --reason test --yes --serial SIM00002")
	f.Succeed("machine ssh -l role=web --yes -- "+f.config+" true", "1 node: 1 succeeded")
	f.Expect(cmdutil.ExitConflict, "", "machine ssh web1 web3 -- true", "web3: it has left the fleet")
}

func TestSSHIsInterrupted(t *testing.T) {
	t.Parallel()
	f := startSSHFleet(t)
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	var screen clitest.Buffer
	e := f.NewEnv("")
	e.Stdout, e.Stderr = &screen, &screen
	done := make(chan int)
	go func() {
		done <- cli.Run(ctx, e, strings.Fields("machine ssh web1 web2 --parallel 1 -- "+f.config+" echo started; exec sleep 600"))
	}()
	screen.WaitFor(t, "web1: started")
	interrupt()
	if code := <-done; code != cmdutil.ExitFailed {
		t.Errorf("after an interrupt, the exit code is %d, want %d", code, cmdutil.ExitFailed)
	}
	screen.WaitFor(t, `web1 +interrupted.*\nweb2 +not started`)
}

// The guide's commands print what it shows, in a fleet where someone has reset web1 at its BMC, a service has failed on web2, and web3
// refuses SSH.
func TestIncidentGuide(t *testing.T) {
	t.Parallel()
	f := startSSHFleet(t)
	systemctl := f.WriteFile("systemctl", "#!/bin/sh\n[ $NODE = web1 ] && exec echo active\necho failed\nexit 3\n")
	if err := os.Chmod(systemctl, 0o755); err != nil {
		t.Fatal(err)
	}
	confirmBMC(f.Fleet, 1)
	for _, step := range clitest.ConsoleSteps(clitest.ReadPage(t, "how-to/work-through-an-incident.md")) {
		switch {
		case strings.HasPrefix(step.Command, "machine ssh"):
			step.Command = strings.Replace(step.Command, " -- ", " --parallel 1 -- "+f.config+" ", 1)
			step.Code, step.Varying = sshExitUnreachable, []string{`port \d+`}
			f.Type(step)
		case step.Command == "status":
			resetBehindMustersBack(f.Fleet, 1)
			f.Await(step)
		default:
			f.Type(step)
		}
	}
}
