"""A reduced Nacos database schema, written in the styles of several tools."""

SCHEMA = """
SET NAMES utf8mb4;
DROP TABLE IF EXISTS `config_info`;
CREATE TABLE `config_info`  (
  `id` bigint(20) NOT NULL AUTO_INCREMENT COMMENT 'it''s (the, key',
  `data_id` varchar(255) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL,
  `group_id` varchar(128) NULL DEFAULT NULL,
  `content` longtext NOT NULL,
  `md5` varchar(32),
  `gmt_create` datetime DEFAULT CURRENT_TIMESTAMP,
  `tenant_id` varchar(128) DEFAULT '',
  `c_desc` varchar(256),
  `type` varchar(64) COLLATE utf8mb4_general_ci,
  `encrypted_data_key` text,
  PRIMARY KEY (`id`) USING BTREE,
  UNIQUE INDEX `name`(`data_id` ASC, `group_id`, `tenant_id`(100)) USING BTREE
) ENGINE = InnoDB CHARACTER SET = utf8mb4 COLLATE = utf8mb4_bin COMMENT = 'config_info';
create table tenant_info (id int, kp text, tenant_id text, tenant_name text, tenant_desc text);
create table config_tags_relation (
  id int, tag_name text, data_id text, group_id text, tenant_id text, nid int);
create table his_config_info (data_id text, content longtext) charset utf8mb4;
create table users (username text, password text);
"""
