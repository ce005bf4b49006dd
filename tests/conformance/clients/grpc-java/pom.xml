<?xml version="1.0" encoding="UTF-8"?>
<!-- The driver's class path. src/Driver.java itself is compiled with javac. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>rollbook</groupId>
  <artifactId>conformance-grpc</artifactId>
  <version>0</version>
  <packaging>pom</packaging>
  <dependencies>
    <!-- Registers the xds:/// scheme, and depends on the rest of grpc-java. -->
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-xds</artifactId>
      <version>1.85.1</version>
    </dependency>
  </dependencies>
  <build>
    <plugins>
      <plugin>
        <groupId>org.apache.maven.plugins</groupId>
        <artifactId>maven-dependency-plugin</artifactId>
        <version>3.11.0</version>
      </plugin>
    </plugins>
  </build>
</project>
