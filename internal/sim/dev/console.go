package dev

import (
	"context"
	"fmt"
	"net"
)

// preferredConsoleAddress is where the console listens if the port is free. A fixed address keeps
// open browser tabs working across restarts.
const preferredConsoleAddress = "127.0.0.1:8480"

// OpenConsole serves the web console on loopback without TLS, and returns a URL that signs
// one browser in as the first operator. Call it once.
func (d *Dev) OpenConsole(ctx context.Context) (signInURL string, _ error) {
	token, err := d.login(ctx)
	if err != nil {
		return "", err
	}
	l, err := net.Listen("tcp", preferredConsoleAddress)
	if err != nil {
		l, err = net.Listen("tcp", "127.0.0.1:0")
	}
	if err != nil {
		return "", fmt.Errorf("cannot listen for the console: %w", err)
	}
	if err := d.control.ServeLocalConsole(l); err != nil {
		l.Close()
		return "", err
	}
	return "http://" + l.Addr().String() + d.control.NewSignInLink(token), nil
}
