// Command replica is a service that is worth no more than the minute it takes to
// move: it says its name to whoever asks, once it has caught up with the others.
package main

import (
	"fmt"
	"net/http"
	"os"
	"time"
)

// catchUp is how long it takes to have what the others have.
const catchUp = 1500 * time.Millisecond

func main() {
	began := time.Now()
	behind := func(w http.ResponseWriter) bool {
		if time.Since(began) < catchUp {
			http.Error(w, "catching up", http.StatusServiceUnavailable)
			return true
		}
		return false
	}
	http.HandleFunc("/up", func(http.ResponseWriter, *http.Request) {})
	http.HandleFunc("/caught-up", func(w http.ResponseWriter, _ *http.Request) { behind(w) })
	http.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) {
		if !behind(w) {
			fmt.Fprint(w, os.Args[2])
		}
	})
	fmt.Fprintln(os.Stderr, http.ListenAndServe(os.Args[1], nil))
	os.Exit(1)
}
