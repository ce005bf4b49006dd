package shop;

public interface Greeter {
    /** Returns the ID of the provider that handled the call. */
    String who();
}
