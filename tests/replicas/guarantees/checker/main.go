// Command checker checks the histories of registers for linearizability with Porcupine.
//
// It reads a JSON object that maps each register to its operations from standard input. For each register that
// fails the check, it prints one line and writes a visualization to the directory that its argument names.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

type operation struct {
	Kind     string // "read", "write", or "swap"
	Value    string // The value that was read or written.
	Expected string // The value that a swap requires.
	Outcome  string // "ok", "mismatch", or "unknown"
	Client   int
	Called   int64
	Returned int64
}

var register = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, _ any) (bool, any) {
		op := input.(operation)
		switch {
		case op.Kind == "read":
			return state == op.Value, state
		case op.Kind == "swap" && state != op.Expected:
			return op.Outcome != "ok", state
		default:
			return op.Outcome != "mismatch", op.Value
		}
	},
	DescribeOperation: func(input, _ any) string {
		op := input.(operation)
		if op.Kind == "swap" {
			return fmt.Sprintf("swap %q for %q: %s", op.Expected, op.Value, op.Outcome)
		}
		return fmt.Sprintf("%s %q: %s", op.Kind, op.Value, op.Outcome)
	},
}

func main() {
	var histories map[string][]operation
	if err := json.NewDecoder(os.Stdin).Decode(&histories); err != nil {
		log.Fatal(err)
	}
	for _, name := range slices.Sorted(maps.Keys(histories)) {
		var history []porcupine.Operation
		for _, op := range histories[name] {
			history = append(history, porcupine.Operation{
				ClientId: op.Client, Input: op, Call: op.Called, Return: op.Returned,
			})
		}
		result, info := porcupine.CheckOperationsVerbose(register, history, 30*time.Second)
		if result == porcupine.Ok {
			continue
		}
		path := filepath.Join(os.Args[1], name+".html")
		if err := porcupine.VisualizePath(register, info, path); err != nil {
			log.Fatal(err)
		}
		verdict := "is not linearizable"
		if result == porcupine.Unknown {
			verdict = "could not be checked in time"
		}
		fmt.Printf("%s %s; see %s\n", name, verdict, path)
	}
}
